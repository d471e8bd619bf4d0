"""`node upgrade` restarts no further node while one that has the new release is away."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cli.client import retry
from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.ssh import parse_ssh_url
from cli.machines import local_repository, restart_hold, upgrade_plan, upgrader
from cli.machines.machine_facts import MachineFacts
from cli.machines.ssh_session import SshSession
from cli.machines.upgrade_plan import Member
from common.package_versions import release_of
from common.version import VERSION
from lab.release import LAST
from tests.unit.cli.fake_clock import FakeClock

MANAGER = {"is_manager": True, "has_vote": True}
EARLIER, OWN, LATER = (f"{VERSION}+2027010{day}000000.{9 - day}" for day in (1, 2, 3))


class Cluster(upgrader.NodeUpgrader):
    """An upgrader whose machines are a table. `dies` fails right after its return."""

    def __init__(self, *members: Member, dies: str = "", **versions: str) -> None:
        packages = SimpleNamespace(
            version=lambda _: OWN,
            can_get=lambda *_: True,
            is_at_hand=lambda *_: True,
            get=lambda *_: SimpleNamespace(data=b""),
        )
        options = upgrader.UpgradeOptions(packages, Path(), timeout_s=0, shows_key=False)
        self.said: list[str] = []
        self.notes: list[str] = []
        client = Client("unix:///none", self.notes.append)
        super().__init__(options=options, client=client, say=self.said.append)
        self.nodes = {member.id: member for member in members}
        self.dies = dies
        self.versions = versions
        self.installed: list[str] = []

    def run(self) -> None:
        self._add(self.nodes["m1"])
        for member in self.unexamined():
            self._add(member)
        self.plan()
        self.apply()

    def _add(self, member):
        version = self.versions.get(member.id, OWN if member.release == VERSION else member.release)
        facts = MachineFacts(
            name=member.name,
            node_id=member.id,
            release=member.release,
            package=version,
            running=version,
            state="active",
            arch="amd64",
            systemd=True,
            is_manager=member.is_manager,
        )
        self._examined.append(upgrader._Machine(SimpleNamespace(name=member.name), facts))

    def _fetch_members(self):
        found = dict(self.nodes)
        if self.dies in self.installed:
            self.nodes[self.dies] = found[self.dies]._replace(is_ready=False, has_vote=False)
        return found

    def _ask(self, request):
        spec = {"EncryptionConfig": {"AutoLockManagers": True}}
        return {"Release": LAST, "Spec": spec, "UnlockKey": "key"}

    def _fetch_tasks(self):
        """The first replica leaves m2 during its restart."""
        places = {1: "m3" if "m2" in self.installed else "m2", 2: "m2"}
        return [
            {"ServiceID": "s", "Slot": n, "NodeID": at, "Name": f"db.{n}.t", "CreatedAt": ""}
            for n, at in places.items()
        ]

    def _install(self, login, package, version):
        self.installed.append(login.name)
        self.nodes[login.name] = self.nodes[login.name]._replace(release=release_of(version))

    def _do_nothing(self, *_):
        pass

    _back_up = _replace_choice = _check_daemon = _do_nothing


@pytest.fixture(autouse=True)
def suitable_machines(monkeypatch):
    monkeypatch.setattr(upgrade_plan, "system_blockers", lambda _: ())
    kept = {one: f"/kept/{one}.deb" for one in (LAST, EARLIER, OWN)}
    monkeypatch.setattr(local_repository, "kept_packages", lambda _: kept)


@pytest.fixture(autouse=True)
def holds(monkeypatch):
    calls = []
    monkeypatch.setattr(restart_hold, "begin", lambda at, _, key: calls.append((at.name, key)))
    monkeypatch.setattr(restart_hold, "end", lambda at: calls.append((at.name, "ended")))
    return calls


def node(name, release=LAST, **more):
    return Member(name, name, name, release, **more)


def managers():
    return node("m1", is_leader=True, **MANAGER), node("m2", **MANAGER), node("m3", **MANAGER)


def test_followers_come_before_the_leader():
    cluster = Cluster(*managers())
    cluster.run()
    assert cluster.installed == ["m2", "m3", "m1"]


@pytest.mark.parametrize(("left_out", "is_finalized"), [(["w1"], True), (["m3", "w1"], False)])
def test_only_an_old_manager_keeps_the_upgrade_from_being_finalized(left_out, is_finalized):
    cluster = Cluster(*managers(), node("w1"))
    named = [member for member in cluster.nodes.values() if member.name not in ("m1", *left_out)]
    cluster.unexamined = lambda: named
    cluster.run()
    said = "\n".join(cluster.said)
    assert "w1 was not named" in said
    assert ("the upgrade is finalized" in said) == is_finalized


def of_this_release(**more):
    return Cluster(*(one._replace(release=VERSION) for one in managers()), **more)


def test_within_a_release_only_nodes_with_other_code_are_restarted():
    cluster = of_this_release(m1=EARLIER, m3=VERSION)
    cluster._replace_choice = Mock()
    cluster.run()
    assert cluster.installed == ["m3", "m1"]
    assert cluster.said[-1] == f"All nodes have {VERSION}."
    cluster._replace_choice.assert_not_called()


def test_an_earlier_commit_is_installed_only_on_request():
    with pytest.raises(CliError, match=r"m3: it has .* which is newer .* --allow-downgrade"):
        of_this_release(m2=EARLIER, m3=LATER).run()
    cluster = of_this_release(m3=LATER)
    cluster._options = cluster._options._replace(allows_downgrade=True)
    cluster.run()
    assert cluster.installed == ["m3"]


def test_the_way_back_within_a_release_is_the_kept_package():
    with pytest.raises(CliError) as stop:
        of_this_release(m2=EARLIER, dies="m2").run()
    assert f"{EARLIER}:\n    apt install --allow-downgrades /kept/{EARLIER}.deb" in str(stop.value)
    assert upgrade_plan.way_back([OWN, EARLIER, LAST], VERSION, OWN) == EARLIER


@pytest.mark.parametrize(
    ("running", "connected", "reason"),
    [(EARLIER, True, "still has"), (OWN, False, "not connected")],
)
def test_a_node_is_not_back_before_its_new_daemon_has_connected(running, connected, reason):
    info = {"ServerVersion": VERSION, "Swarm": {"LocalNodeState": "active"}}
    info["Shoal"] = {"PackageVersion": running, "HasConnected": connected}
    login = SimpleNamespace(daemon_client={"/info": info})
    with pytest.raises(CliError, match=reason):
        upgrader.NodeUpgrader._check_daemon(Cluster(), login, OWN)


def test_each_node_is_held_in_turn_and_no_worker_gets_the_unlock_key(holds):
    Cluster(managers()[0], node("w1")).run()
    assert holds == [("m1", "key"), ("m1", "ended"), ("w1", ""), ("w1", "ended")]


@pytest.mark.parametrize(
    ("error", "last"), [(CliError("x"), "ended"), (KeyboardInterrupt(), "key")]
)
def test_a_failure_ends_the_hold_but_ctrl_c_does_not(holds, error, last):
    cluster = Cluster(*managers())
    cluster._install = Mock(side_effect=error)
    with pytest.raises(type(error)):
        cluster.run()
    assert holds[-1] == ("m2", last)


def test_a_broken_connection_does_not_end_the_hold(holds, tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text("#!/bin/sh\necho Broken pipe >&2; exit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    login = SshSession(name="m2", destination=parse_ssh_url("ssh://m2"), control=tmp_path / "c")
    cluster = Cluster(*managers())
    cluster._install = lambda *_: login.run("true")
    with pytest.raises(CliError, match="Broken pipe"):
        cluster.run()
    assert holds == [("m2", "key")]


def test_a_task_that_has_moved_is_named_once():
    cluster = Cluster(*managers())
    cluster.run()
    assert [s for s in cluster.said if "moved" in s] == ["warning: db.1 has moved from m2 to m3"]


def test_a_manager_that_fails_after_its_return_stops_the_upgrade():
    cluster = Cluster(*managers(), dies="m2")
    with pytest.raises(CliError, match=f"(?s)m2 has not returned.*The way back to {LAST}"):
        cluster.run()
    assert cluster.installed == ["m2"]


def test_a_second_run_does_not_pass_over_a_worker_that_has_not_returned():
    leader = node("m1", VERSION, is_leader=True, **MANAGER)
    cluster = Cluster(leader, node("w1", VERSION, is_ready=False), node("w2"))
    with pytest.raises(CliError, match="w1 has not returned"):
        cluster.run()
    assert cluster.installed == []


@pytest.fixture
def clock(monkeypatch):
    made = FakeClock()
    for module in (retry, upgrader):
        monkeypatch.setattr(module, "time", made)
    return made


def test_a_late_node_is_named_once_and_gets_the_whole_timeout(clock):
    cluster = Cluster(*managers(), dies="m2")
    cluster._options = cluster._options._replace(timeout_s=300)
    with pytest.raises(CliError, match=r"m2 has not returned .* not ready \(waited 300 s\)"):
        cluster.run()
    assert (cluster.notes, clock.now_s) == (["Waiting for m2 to be ready"], 301)


@pytest.mark.parametrize(
    ("election_s", "notes"), [(2, []), (4, ["Waiting for a manager that has a leader"])]
)
def test_only_a_long_election_is_named(clock, election_s, notes):
    def fetch_members():
        if clock.now_s < election_s:
            raise CliError("no leader")
        return cluster.nodes

    cluster = Cluster(*managers())
    cluster._options = cluster._options._replace(timeout_s=300)
    cluster._fetch_members = fetch_members
    cluster.run()
    assert (cluster.notes, cluster.installed) == (notes, ["m2", "m3", "m1"])
