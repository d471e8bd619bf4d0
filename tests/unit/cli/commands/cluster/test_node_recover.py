"""Tests what the command finds out about a silent machine, before it asks for a restore."""

import io
import json

import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, NoResponse, ServicesNotReady
from cli.commands.cluster import node_recover
from cli.machines import old_machine
from common.model.extension_labels import STACK
from common.readiness_verdict import EXIT_CODES, VerdictState

MANAGER, OLD = "ssh://ann@m1:22", "ssh://ann@192.0.2.2:22"
STEPS = [{"Name": "db", "IsChanged": False}, {"Name": "worker", "IsChanged": True}]
DATA = {"Name": "data", "Services": ["db"], "BackupAt": "2020-01-01T00:00:00Z", "To": "m3"}
RECOVER = "node recover m2 --yes"
RESTORES = [RECOVER, "backup restore --to m3 db", "volume restore --to m3 db"]


class Answer(io.BytesIO):
    status = 200
    headers = {"content-type": "application/json"}  # noqa: RUF012

    def disable_timeout(self): ...


class Machines:
    """A leader, and whatever has the address of its silent node m2."""

    def __init__(self):
        self.home = {"NodeID": "id2", "Hostname": "m2", "Addresses": ["192.0.2.2"]}
        self.home |= {"IsReached": False, "HasLeft": False, "Volumes": [DATA | {"Obstacle": ""}]}
        self.host_names, self.node_ids = {MANAGER: "m1"}, {MANAGER: "id1"}
        self.changes, self.can_fence = [], True
        self.services, self.problems, self.end, self.left = [], [], {"IsDone": True}, None

    def open(self, host, method, path, query=None, **_):
        if host not in self.node_ids:
            raise NoResponse("no answer")
        if path.endswith("/fence") and not self.can_fence:
            raise ApiError(404, "page not found")
        if method == "POST":
            self.changes.append((host, query.get("volume") or query["stopped"]))
            self.home = self.left or self.home
        elif path.endswith("/recover") and isinstance(self.home, Exception):
            raise self.home
        answer = {
            "info": {"Swarm": {"NodeID": self.node_ids[host]}},
            "silent-homes": [self.home],
            "recover": self.home if method == "GET" else self.end,
            "restore": {"IsDone": True},
            "fence": {"Stopped": ["db.1"]},
            "routes": [{"Host": "shop.test"}],
            "services": self.services,
            "problems": self.problems,
            "deployments": {"Deployments": [{"Services": STEPS}]},
        }[path.rpartition("/")[2]]
        return Answer(json.dumps(answer).encode())


@pytest.fixture
def machines(monkeypatch):
    made = Machines()
    monkeypatch.setattr(Client, "open", lambda client, *a, **k: made.open(client.host, *a, **k))
    monkeypatch.setattr(Client, "start_ssh_login", lambda _: None)
    monkeypatch.setattr(old_machine, "_host_name", made.host_names.get)
    return made


def shoal(line, typed=""):
    result = CliRunner().invoke(entry.shoal, ["-H", MANAGER, *line.split()], input=typed)
    if result.exit_code:
        assert isinstance(result.exception, CliError), result.output
        return f"{result.output}Error: {result.exception}"
    return result.output


@pytest.mark.parametrize("line", RESTORES)
@pytest.mark.parametrize("flag", ["", " --machine-is-off"])
def test_a_machine_that_runs_stops_its_writers_first(machines, line, flag):
    machines.host_names[OLD], machines.node_ids[OLD] = "m2", "id2"
    assert "will be missing" in shoal(line + flag)
    assert machines.changes == [(OLD, ["data"]), (MANAGER, ["id2"])]


@pytest.mark.parametrize("line", RESTORES)
@pytest.mark.parametrize("has_new_owner", [False, True])
def test_silence_needs_the_flag(machines, line, has_new_owner):
    if has_new_owner:
        machines.host_names[OLD], machines.node_ids[OLD] = "m2", "id9"
    assert "nobody knows whether it is off" in shoal(line)
    assert not machines.changes
    assert "Error" not in shoal(f"{line} --machine-is-off")
    assert machines.changes == [(MANAGER, ["id2"])]


@pytest.mark.parametrize("line", RESTORES)
@pytest.mark.parametrize("sign", ["a login", "another node", "an older daemon"])
def test_no_flag_overrules_a_sign_of_life(machines, line, sign):
    machines.home["IsReached"] = sign == "another node"
    if sign != "another node":
        machines.host_names[OLD] = "m2"
    if sign == "an older daemon":
        machines.node_ids[OLD], machines.can_fence = "id2", False
    assert "othing was restored" in shoal(f"{line} --machine-is-off")
    assert not machines.changes


def test_a_dry_run_and_a_missing_yes_stop_nothing(machines):
    machines.host_names["ssh://far"], machines.node_ids["ssh://far"] = "m2", "id2"
    assert "m2 runs at ssh://far" in shoal("node recover m2 --old-host ssh://far --dry-run")
    assert "add --yes" in shoal("node recover m2 --old-host ssh://far")
    assert not machines.changes


@pytest.mark.parametrize(("typed", "changes"), [("y\n", 0), ("\n", 0), ("off\n", 1)])
def test_a_terminal_takes_the_statement_as_its_answer(machines, monkeypatch, typed, changes):
    monkeypatch.setattr(node_recover, "has_terminal", lambda: True)
    shoal("node recover m2", typed)
    assert len(machines.changes) == changes


def test_a_volume_that_is_left_waiting_is_an_error(machines):
    stays = {"Name": "logs", "BackupAt": None, "To": "", "Obstacle": "it has no backup"}
    machines.home["Volumes"].append(DATA | stays)
    said = shoal(f"{RECOVER} --machine-is-off")
    assert "addresses of m2 (192.0.2.2) from the DNS records of shop.test" in said
    assert "Error: services still wait for logs" in said
    assert len(machines.changes) == 1


def test_members_are_fenced_and_one_without_a_node_is_no_failure(machines):
    member = {"Services": ["pg"], "BackupAt": None, "Group": "pg"}
    machines.home["Volumes"] = [
        member | {"Name": "pg-1", "To": "m3", "Obstacle": ""},
        member | {"Name": "pg-4", "To": "", "Obstacle": "add a machine"},
    ]
    machines.host_names[OLD], machines.node_ids[OLD] = "m2", "id2"
    output = shoal(RECOVER)
    assert "a new member copies from group pg" in output
    assert "will be missing" not in output
    assert output.endswith("run again, except for members of pg.\n")
    assert machines.changes == [(OLD, ["pg-1"]), (MANAGER, ["id2"])]


def test_volumes_that_start_empty_are_named_and_fenced(machines):
    cache = {"Name": "cache", "BackupAt": None, "IsEmptied": True, "Obstacle": "it starts empty"}
    machines.home["Volumes"].append(DATA | cache)
    machines.host_names[OLD], machines.node_ids[OLD] = "m2", "id2"
    output = shoal(RECOVER)
    assert "none: starts empty" in output
    assert output.endswith("run again.\n")
    assert machines.changes == [(OLD, ["data", "cache"]), (MANAGER, ["id2"])]


@pytest.mark.parametrize("others", [[], [DATA | {"Obstacle": ""}]])
def test_the_advice_for_a_volume_without_a_backup_repeats_the_flags(machines, others):
    logs = {"Name": "logs", "To": "", "IsEmptied": True, "Obstacle": "it has no backup"}
    machines.home["Volumes"] = [*others, DATA | logs]
    again = "shoal node recover --yes --machine-is-off --old-host ssh://far --allow-empty logs m2"
    assert shoal(f"{RECOVER} --machine-is-off --old-host ssh://far").endswith(again)


def test_one_refusal_names_all_flags_that_a_script_lacks(machines):
    again = shoal("node recover m2").rpartition(": shoal ")[2]
    assert shoal(again).endswith("run again.\n")


def test_a_name_for_which_nothing_waits_is_reported(machines):
    said = shoal(f"{RECOVER} --machine-is-off --allow-empty lgos")
    assert "--allow-empty lgos: no service waits for it on m2" in said


def service(name, stack, update=None):
    spec = {"Name": name, "Mode": {"Replicated": {}}, "Labels": {STACK: stack}}
    return {"Spec": spec, "UpdateStatus": {"State": update}}


@pytest.fixture
def awaited(machines, monkeypatch):
    names = []
    monkeypatch.setattr(node_recover, "wait_deployed", lambda _, some, **__: names.extend(some))
    monkeypatch.setattr(node_recover, "raise_unless_ready", lambda *_: None)
    machines.services = [service("db", "shop"), service("other", "blog", "paused")]
    return names


@pytest.mark.parametrize(
    ("update", "failed", "expected"),
    [
        ("completed", "blog", ["db", "worker"]),
        ("paused", "", ["db"]),
        ("updating", "", ["db"]),
        ("completed", "shop", ["db"]),
    ],
)
def test_what_was_broken_before_is_named_and_not_awaited(
    machines, awaited, update, failed, expected
):
    machines.services.append(service("worker", "shop", update))
    machines.problems = [{"Kind": "stack", "Severity": "error", "Name": failed}]
    said = shoal(f"{RECOVER} --machine-is-off")
    assert (awaited, "Error" in said) == (expected, False)
    assert ("worker; see: shoal why" in said) == ("worker" not in expected)


@pytest.mark.parametrize("but", ["", ", except for members of pg"])
@pytest.mark.parametrize(
    ("update", "is_stopped", "result"),
    [
        ("completed", False, "The services of m2 run again"),
        ("completed", True, "The volumes of m2 are restored"),
        ("paused", False, "The volumes of m2 are restored"),
        ("paused", True, "The volumes of m2 are restored"),
    ],
)
def test_the_result_claims_no_more_than_was_checked(
    machines, awaited, update, is_stopped, result, but
):
    stopped = {"StoppedAt": "2026-01-01T00:00:00Z"}
    machines.services = [
        service("db", "shop", update) | (stopped if is_stopped else {}),
        service("other", "blog") | stopped,
    ]
    if but:
        member = {"Name": "pg-4", "Services": ["pg"], "Group": "pg", "To": ""}
        machines.home["Volumes"].append(DATA | member | {"Obstacle": "add a machine"})
    said = shoal(f"{RECOVER} --machine-is-off")
    lines = said.splitlines()
    results = [line for line in lines if line.startswith(("The services", "The volumes"))]
    assert results == [f"{result}{but}."]
    started = [line.split()[-1] for line in lines if "run: shoal stack start" in line]
    assert started == ["shop"] * is_stopped
    assert ("had failed before: db;" in said) == (update == "paused")


def test_the_advice_of_the_leader_comes_last(machines, awaited):
    machines.services[0] = service("db", "shop", "paused")
    machines.end = {"Error": "db does not run\ngo back"}
    machines.left = machines.home | {"Volumes": []}
    assert shoal(f"{RECOVER} --machine-is-off").endswith("db; see: shoal why\ngo back\n")


def test_the_update_of_a_stopped_service_is_not_taken_for_failed(machines, awaited):
    stopped = {"StoppedAt": "2026-01-01T00:00:00Z"}
    machines.services.append(service("worker", "shop", "updating") | stopped)
    assert "had failed before" not in shoal(f"{RECOVER} --machine-is-off")


@pytest.mark.parametrize(
    ("update", "is_restored", "fails"),
    [("paused", True, False), ("paused", False, True), ("completed", True, True)],
)
def test_only_an_earlier_failure_excuses_a_restored_service(
    machines, awaited, update, is_restored, fails
):
    machines.services[0] = service("db", "shop", update)
    machines.end = {"Error": "db does not run"}
    machines.left = machines.home | {"Volumes": []} if is_restored else None
    assert ("Error: db does not run" in shoal(f"{RECOVER} --machine-is-off")) == fails


def failure_of(line):
    result = CliRunner().invoke(entry.shoal, ["-H", MANAGER, *line.split()])
    assert isinstance(result.exception, CliError), result.exception
    return result.exception.exit_code, str(result.exception), result.output


@pytest.mark.parametrize("update", ["completed", "paused"])
@pytest.mark.parametrize(
    "failure",
    [ApiError(409, "node m2 is ready"), ConnectionResetError(), MalformedResponse("cut off")],
)
def test_the_verdict_survives_a_failed_look_at_the_volumes(machines, awaited, update, failure):
    machines.services[0] = service("db", "shop", update)
    machines.end = {"Error": "db is not checked", "Verdict": VerdictState.UNVERIFIED}
    machines.left = failure
    code, text, output = failure_of(f"{RECOVER} --machine-is-off")
    assert (code, text) == (EXIT_CODES[VerdictState.UNVERIFIED], "unverified: db is not checked")
    assert "are restored" not in output


def test_the_verdict_on_the_stack_needs_no_further_answer(machines, awaited, monkeypatch):
    def refuse(*_):
        raise ServicesNotReady("web is not checked", VerdictState.UNVERIFIED)

    monkeypatch.setattr(node_recover, "raise_unless_ready", refuse)
    stays = {"Name": "logs", "Services": ["other"], "To": "", "Obstacle": "it has no backup"}
    machines.home["Volumes"].append(DATA | stays)
    machines.left = NoResponse("no answer")
    code, text, output = failure_of(f"{RECOVER} --machine-is-off")
    assert code == EXIT_CODES[VerdictState.UNVERIFIED]
    assert text == "unverified: web is not checked\nservices still wait for logs; see: shoal why"
    assert output.endswith("The backups are restored, but not all services are ready.\n")
