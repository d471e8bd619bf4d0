"""Where the socket and the ports of the trial cluster lead, and which daemons start again."""

import socket
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from lab.cluster import Cluster
from lab.dev import supervisor
from lab.dev.ports import Ports
from lab.dev.supervisor import Supervisor
from lab.namespaces import LabError


class FakeMachine:
    def __init__(self, name: str, directory: Path) -> None:
        self.name, self.init, self.daemon = name, object(), None
        self.swarm = {"NodeID": name, "LocalNodeState": "active", "ControlAvailable": True}
        self.api = Mock(path=directory / name, get=lambda *_: {"Swarm": self.swarm})
        self.halt = Mock()
        self.log = directory / f"{name}.log"

    def start_daemon(self) -> None:
        self.daemon = Mock(signal=lambda _: setattr(self, "daemon", None))

    launch_daemon = start_daemon


class Trial:
    def __init__(self, directory: Path) -> None:
        self.cluster = Cluster("cluster", root=directory)
        self.cluster.machines = [FakeMachine(name, directory) for name in ("m1", "m2", "m3")]
        self.cluster.leader, self.cluster.nodes = Mock(), Mock(return_value=[])
        self.supervisor = Supervisor(self.cluster, directory)
        self._link = directory / "shoal.sock"

    def do(self, action: str, *names: str) -> str:
        """Return the machine to which the socket leads afterwards."""
        said = self.supervisor.answer({"Action": action, "Names": names})["Socket"]
        assert said == str(self._link.readlink())
        return said


@pytest.fixture
def trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Trial:
    monkeypatch.setattr(supervisor, "_boot", Mock())
    monkeypatch.setattr(Ports, "refresh", Mock())
    trial = Trial(tmp_path)
    assert trial.do("start", "m1", "m2", "m3") == "m1"
    return trial


def test_the_socket_returns_to_the_first_machine_but_the_ports_stay(trial: Trial) -> None:
    assert trial.do("stop", "m1") == "m2"
    assert trial.do("start", "m1") == "m1"
    assert list(trial.supervisor.ports._containers) == ["m2", "m3", "m1"]


@pytest.mark.parametrize(
    ("swarm", "linked"),
    [
        ({"LocalNodeState": "locked"}, "m1"),
        ({"RemoteManagers": [{"NodeID": "m1"}]}, "m1"),
        ({"RemoteManagers": [{"NodeID": "m2"}]}, "m2"),
        ({"RemoteManagers": [{"NodeID": "m1"}], "LocalNodeState": "error"}, "m2"),
    ],
    ids=["locked", "starting", "demoted", "removed"],
)
def test_the_socket_passes_over_workers_only(trial: Trial, swarm: dict, linked: str) -> None:
    trial.do("stop", "m1")
    trial.cluster.machine("m1").swarm |= {"ControlAvailable": False} | swarm
    assert trial.do("start", "m1") == linked


@pytest.mark.parametrize(
    ("count", "swarm", "rejoins"),
    [
        (3, {"NodeID": "old", "RemoteManagers": [{"NodeID": "m2"}]}, True),
        (None, {"NodeID": "old", "RemoteManagers": [{"NodeID": "m2"}]}, False),
        (3, {"NodeID": "m1", "RemoteManagers": [{"NodeID": "m2"}]}, False),
        (3, {"NodeID": "own", "RemoteManagers": [{"NodeID": "own"}]}, False),
    ],
    ids=["removed", "not asked for", "failing", "in another cluster"],
)
def test_only_a_removed_node_joins_again(trial: Trial, count, swarm: dict, rejoins: bool) -> None:
    cluster, machine = trial.cluster, trial.cluster.machine("m1")
    cluster.settings, cluster.prepare, cluster.join = supervisor.SETTINGS, Mock(), Mock()
    ready = {"State": "ready"}
    cluster.nodes.return_value = [{"ID": name, "Status": ready} for name in ("m1", "m2", "m3")]
    machine.swarm |= {"LocalNodeState": "error"} | swarm
    trial.supervisor.answer({"Action": "up", "Count": count})
    assert machine.api.post.called == rejoins
    assert [call.args[:2] for call in cluster.join.mock_calls] == [(machine, "manager")] * rejoins


def test_a_start_waits_until_a_removed_node_knows_it(trial: Trial) -> None:
    trial.cluster.nodes.return_value = [{"ID": "m2", "Status": {"State": "ready"}}]
    machine = trial.cluster.machine("m1")
    machine.swarm["RemoteManagers"] = [{"NodeID": "m1"}, {"NodeID": "m2"}]
    answers = iter([machine.swarm] * 3)
    machine.api.get = lambda *_: {
        "Swarm": next(answers, machine.swarm | {"LocalNodeState": "error"})
    }
    assert trial.do("start", "m1") == "m2"


def test_a_crashed_daemon_starts_again_but_not_a_stopped_one(trial: Trial) -> None:
    trial.do("stop", "m3")
    trial.cluster.machine("m1").daemon = None
    state = trial.supervisor.answer({"Action": "status"})
    assert state["Machines"][0] == {"Name": "m1", "IsRunning": True, "HasDaemon": False}
    trial.supervisor.restart_daemons()
    assert [bool(machine.daemon) for machine in trial.cluster.machines] == [True, True, False]
    assert trial.do("status") == "m1"


def test_a_stop_does_not_wait_for_a_start_that_hangs(trial: Trial) -> None:
    stop = threading.Thread(target=trial.do, args=["stop"])

    def no_leader() -> None:
        if stop.ident is None:
            stop.start()

    trial.cluster.leader = no_leader
    with pytest.raises(LabError, match="stopped meanwhile"):
        trial.do("start", "m1")
    stop.join()
    assert not any(machine.daemon for machine in trial.cluster.machines)


def test_a_daemon_counts_only_once_it_listens(trial: Trial) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(trial.cluster.machine("m2").api.path))
        listener.listen(0)
        for _ in range(3):  # nobody accepts, so the queue gets full
            machines = trial.supervisor.answer({"Action": "status"})["Machines"]
            assert [machine["HasDaemon"] for machine in machines] == [False, True, False]


def test_endless_restarts_do_not_fill_the_disk(trial: Trial, monkeypatch) -> None:
    monkeypatch.setattr(supervisor, "_LOG_BYTES_MAX", 20)
    machine = trial.cluster.machine("m1")
    for start in range(100):
        with machine.log.open("a") as log:
            log.write(f"error {start:03}\n")
        machine.daemon = None
        trial.supervisor.restart_daemons()
        assert machine.daemon
    logs = sorted(machine.log.parent.glob("m1.log*"))
    assert [log.read_text().split()[1::2] for log in logs] == [["099"], ["096", "097", "098"]]
