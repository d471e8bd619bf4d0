"""Moves stacks between simulated clusters, which check the database and the port at all times."""

import copy
import itertools
from collections.abc import Callable

import pytest

from cli.client.errors import CliError
from cli.migrate import helper_services, runner, specs
from cli.migrate.plan import plan_migration
from cli.migrate.state import Json
from cli.migrate.state_reader import StateReader
from tests.unit.cli.migrate.clusters import HOME, Killed, Machines, service

WEB, APP, DB = service("web", port=8080), service("app"), service("db", volume="data")
AGENT = service("agent", Mode={"Global": {}})
STACKS = {"with a database": (WEB, APP, DB, AGENT), "without volumes": (WEB, APP)}
Run = Callable[..., bool]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs `move` or `back`, and says whether it was not killed."""

    def run(machines: Machines, verb: str, kill_after: int | None = None) -> bool:
        for module in (runner, helper_services):
            monkeypatch.setattr(module, "time", machines)
        monkeypatch.setattr(helper_services, "read_secret", lambda _, id: f"text of {id}".encode())
        machines.kill_after = kill_after
        try:
            mover = runner.MigrationRunner(machines.docker, machines.shoal, len, 60)
            {"move": mover.move_to_shoal, "back": mover.move_to_docker}[verb](["shop"])
        except Killed:
            return False
        finally:
            machines.kill_after = None
        return True

    return run


def check_end(machines: Machines, verb: str, given: tuple[Json, ...]) -> None:
    docker, shoal = machines.docker, machines.shoal
    runs, rests = (shoal, docker) if verb == "move" else (docker, shoal)
    for spec in given:
        assert len(runs.live(spec["Name"], "running")) == (specs.replicas(spec) or 3)
        assert not rests.live(spec["Name"])
    assert machines.answering() is runs
    if verb == "move":
        assert machines.secret("pw") == b"text of docker-pw"
        return
    assert not any(shoal.stream_json[kind] for kind in ("services", "secrets", "networks"))
    assert machines.unlinked == ({(HOME, "data")} if DB in given else set())
    now = copy.deepcopy(docker.specs())
    for spec in now.values():
        assert set(specs.constraints(spec)) <= {f"node.hostname=={HOME}"}
        spec["TaskTemplate"].pop("Placement", None)
    assert now == {spec["Name"]: spec for spec in given}


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("then", ["move", "back"])
@pytest.mark.parametrize("killed", ["move", "back"])
@pytest.mark.parametrize("stack", STACKS)
def test_either_command_goes_on_after_a_kill_at_any_step(
    run: Run, stack: str, killed: str, then: str
) -> None:
    for changes in itertools.count(1):
        machines = Machines(changes, *STACKS[stack])
        assert killed == "move" or run(machines, "move")
        is_whole = run(machines, killed, changes)
        machines.wait(machines.rng.choice((0, 30)))
        assert run(machines, then)
        check_end(machines, then, STACKS[stack])
        if is_whole:
            break
    assert changes > 8


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(10))
def test_a_user_may_change_direction_after_each_kill(run: Run, seed: int) -> None:
    machines = Machines(seed, WEB, APP, DB, AGENT)
    for _ in range(15):
        run(machines, machines.rng.choice(("move", "move", "back")), machines.rng.randint(1, 16))
    verb = machines.rng.choice(("move", "back"))
    assert run(machines, verb)
    check_end(machines, verb, (WEB, APP, DB, AGENT))


def test_a_service_that_gave_up_without_its_database_starts_again(run: Run) -> None:
    template = APP["TaskTemplate"] | {"RestartPolicy": {"Condition": "none"}}
    machines = Machines(1, WEB, APP | {"TaskTemplate": template}, DB)
    machines.needs_db = {"shop_app"}
    for verb, cluster in (("move", machines.shoal), ("back", machines.docker)):
        assert run(machines, verb)
        assert len(cluster.live("shop_app", "running")) == 2


def test_a_finished_move_changes_nothing_when_it_is_repeated(run: Run) -> None:
    machines = Machines(1, WEB, APP, DB)
    run(machines, "move")
    machines.changes.clear()
    run(machines, "move")
    assert machines.changes == []


def _unlinked(machines: Machines) -> None:
    machines.linked.clear()


def _no_image(machines: Machines) -> None:
    machines.lacking.add("web:1")


def _node_missing(machines: Machines) -> None:
    del machines.shoal.stream_json["nodes"]["shoal-m3"]


def _name_taken(machines: Machines) -> None:
    machines.shoal.add("services", {"Name": "shop_app", "Mode": APP["Mode"], "TaskTemplate": {}})
    machines.shoal.named("shop_app")["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}


def _template(machines: Machines) -> None:
    machines.docker.named("pw", "secrets")["Spec"]["Templating"] = {"Name": "golang"}


def _home_down(machines: Machines) -> None:
    machines.docker.stream_json["nodes"][f"docker-{HOME}"]["Status"] = {"State": "down"}


def _shared(machines: Machines) -> None:
    machines.docker.add("services", service("dump", volume="data", Labels={}))
    machines.wait(100)


def _not_running(machines: Machines) -> None:
    machines.docker.named("shop_app")["Spec"]["TaskTemplate"]["Placement"] = {
        "Constraints": ["node.hostname==m9"]
    }
    machines.docker.tasks.remove(machines.docker.live("shop_app")[0])


def _anonymous(machines: Machines) -> None:
    machines.anonymous.add("shop_app")
    for task in machines.docker.live("shop_app"):
        task["NodeID"] = f"docker-{HOME}"


def _drained(machines: Machines) -> None:
    machines.docker.stream_json["nodes"]["docker-m3"]["Spec"]["Availability"] = "drain"


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (_anonymous, "^shop_app: Docker would delete the files of its anonymous volume on m2"),
        (_drained, "run `shoal node update --availability drain m3`"),
        (_unlinked, "volume data of m2 is not the same in Docker and Shoal: run `shoal migrate"),
        (_no_image, "shop_db: cannot start on m2: no such image"),
        (_node_missing, "node m3 is not in this cluster"),
        (_name_taken, "shop_app: Shoal has another service of this name"),
        (_template, "secret pw is a template"),
        (_home_down, "shop_db: may still run on m2, which is down in Docker"),
        (_shared, "shop_db: shop_dump writes to volume data in Docker, too"),
        (_not_running, "shop_app: not all its tasks run in Docker"),
    ],
)
def test_a_move_is_refused_before_any_change(
    run: Run, fault: Callable[[Machines], None], error: str
) -> None:
    machines = Machines(1, WEB, APP, DB)
    fault(machines)
    before = copy.deepcopy((machines.docker.specs(), machines.shoal.specs()))
    with pytest.raises(CliError, match=error):
        run(machines, "move")
    assert (machines.docker.specs(), machines.shoal.specs()) == before
    assert not machines.shoal.stream_json["secrets"]


def test_the_database_stays_in_docker_while_another_service_cannot_start(run: Run) -> None:
    app = copy.deepcopy(APP)
    specs.container_spec(app)["Image"] = "private:1"
    machines = Machines(1, WEB, app, DB)
    machines.lacking.add("private:1")
    with pytest.raises(CliError, match="shop_app: runs 0 of 2 tasks in Shoal: no such image"):
        run(machines, "move")
    assert machines.docker.live("shop_db", "running")
    assert machines.answering() is machines.docker


def _moved_on(machines: Machines) -> None:
    machines.shoal.homes = [{"Service": "shop_db", "Volume": "data", "Node": "m3"}]


def _new_volume(machines: Machines) -> None:
    specs.container_spec(machines.shoal.named("shop_app")["Spec"])["Mounts"] = [
        {"Source": "uploads"}
    ]


def _new_service(machines: Machines) -> None:
    machines.shoal.add("services", machines.shoal.specs()["shop_app"] | {"Name": "shop_mail"})


def _pruned(machines: Machines) -> None:
    machines.pruned.add("web:1")


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (_pruned, "shop_db: cannot start on m2: no such image: run `docker pull web:1` there"),
        (_unlinked, "Docker would start without the present files"),
        (_moved_on, "volume data is on m3 now"),
        (_new_volume, "shop_app: has files in uploads"),
        (_new_service, "shop_mail: Docker has no such service"),
        (_home_down, "node m2 is not ready in Docker"),
    ],
)
def test_a_move_back_is_refused_if_something_would_be_lost(
    run: Run, fault: Callable[[Machines], None], error: str
) -> None:
    machines = Machines(1, WEB, APP, DB)
    run(machines, "move")
    fault(machines)
    before = copy.deepcopy((machines.docker.specs(), machines.shoal.specs()))
    with pytest.raises(CliError, match=error):
        run(machines, "back")
    assert (machines.docker.specs(), machines.shoal.specs()) == before


@pytest.mark.parametrize("seed", range(5))
def test_back_waits_for_the_database_of_a_removed_stack(run: Run, seed: int) -> None:
    machines = Machines(seed, DB)
    run(machines, "move")
    machines.shoal.stream_json["services"].clear()
    assert run(machines, "back")
    assert machines.docker.live("shop_db", "running")


def test_back_leaves_the_link_of_a_volume_that_another_stack_reads(run: Run) -> None:
    machines = Machines(1, DB)
    run(machines, "move")
    reader = copy.deepcopy(machines.shoal.specs()["shop_db"]) | {"Name": "dump", "Labels": {}}
    specs.container_spec(reader)["Mounts"][0]["ReadOnly"] = True
    machines.shoal.add("services", reader)
    assert run(machines, "back")
    assert not machines.unlinked


def test_the_plan_changes_nothing_and_says_what_is_away() -> None:
    job = service("init", Mode={"ReplicatedJob": {"TotalCompletions": 1}})
    machines = Machines(1, APP, DB, job, service("proxy", Labels={}))
    found = plan_migration(
        machines.shoal, StateReader(machines.docker, machines.shoal).read_state(), ["shop"]
    )
    assert machines.changes == []
    assert [row[1:] for row in found.rows] == [
        ("shop_app", "Docker", "none"),
        ("shop_db", "Docker", "up to 10 s to stop, plus its start: has volume data"),
        ("shop_init", "Docker", "-"),
    ]
    assert found.notes == [
        "shop_db: gets a constraint to stay with its files on m2",
        "shop_init: has ended, and is left out so that it does not run again",
        "network net: does not reach shop_proxy in Docker; to move them together: shoal migrate "
        "move shop shop_proxy",
    ]
    assert found.errors == [
        "shop_db: volume data of m2 was not taken over: run `shoal migrate node` there"
    ]


def test_a_network_keeps_its_subnet_before_shoal_chooses_one_for_another(run: Run) -> None:
    def network(name: str, subnet: str) -> Json:
        return {"Name": name, "IPAM": {"Config": [{"Subnet": subnet}]}}

    app = copy.deepcopy(APP)
    app["TaskTemplate"]["Networks"] = [{"Target": "docker-a"}, {"Target": "docker-b"}]
    machines = Machines(1, app)
    machines.shoal.add("networks", network("other", "10.0.1.0/24"))
    machines.docker.add("networks", network("a", "10.0.1.0/24"), "a")
    machines.docker.add("networks", network("b", "10.0.2.0/24"), "b")
    run(machines, "move")
    assert [n["Name"] for n in machines.shoal.stream_json["networks"].values()] == [
        "other",
        "b",
        "a",
    ]


@pytest.mark.parametrize("verb", ["move", "back"])
@pytest.mark.parametrize("stack", STACKS)
def test_a_service_that_keeps_crashing_has_not_moved(
    run: Run, monkeypatch: pytest.MonkeyPatch, stack: str, verb: str
) -> None:
    """Without a health check, each of its tasks runs for a moment."""
    machines = Machines(1, *STACKS[stack], service("mail"))
    assert verb == "move" or run(machines, "move")
    old, new = (machines.docker, machines.shoal)[:: 1 if verb == "move" else -1]
    check, began = machines.check, dict[str, float]()

    def crash() -> None:
        check()
        for task in new.live("shop_mail", "running"):
            task["Status"]["ContainerStatus"] = {"ContainerID": task["CreatedAt"]}
            if machines.now - began.setdefault(task["CreatedAt"], machines.now) > 3:
                task |= {"DesiredState": "shutdown", "Status": {"State": "failed", "Err": "exit 1"}}

    monkeypatch.setattr(machines, "check", crash)
    with pytest.raises(CliError, match=r"shop_mail: .*: exit 1"):
        run(machines, verb)
    assert len(old.live("shop_mail", "running")) == 2
    assert DB in STACKS[stack] or machines.answering() is old
