"""Tests lab machines with a size: they report it, are held to it, and keep it."""

import os

import pytest
from click.testing import CliRunner

from lab import __main__ as command_line
from lab import greedy
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.size import GB, MB, Size

pytestmark = pytest.mark.root
SIZE = Size(memory=GB)
SIZES = {"m1": Size(memory=300 * MB, disk=256 * MB, inodes=4096)}
SETTINGS = {"resource_guards": False}


def exit_code(machine: Machine, command: str) -> int:
    """Run a program of `greedy:1` to its end."""
    spec = {
        "Image": greedy.NAME,
        "Cmd": command.split(),
        "Env": ["ONCE=1"],
        "HostConfig": {"OomScoreAdj": 1000, "CgroupParent": "elsewhere", "NetworkMode": "none"},
    }
    path = f"/containers/{machine.api.post('/containers/create', spec)['Id']}"
    machine.api.post(f"{path}/start")
    return int(machine.api.post(f"{path}/wait")["StatusCode"])


def test_a_machine_has_its_size_also_after_a_power_failure(cluster: Cluster) -> None:
    cluster.up(1)
    cluster.load(greedy.archive(cluster.directory))
    cluster.machines[0].kill()
    [machine] = Cluster(cluster.prefix).machines  # as the next command finds it
    ballast = machine.state_dir / "ballast"  # as a daemon with guards leaves it
    ballast.mkdir()
    (ballast / "bytes").write_bytes(bytes(MB))
    machine.start_daemon()
    cluster.wait_ready(1)
    wait_until(lambda: not ballast.exists(), "a daemon without guards removes the ballast", 60)
    assert machine.api.get("/info")["MemTotal"] == 300 * MB
    assert cluster.nodes()[0]["Description"]["Resources"]["MemoryBytes"] == 300 * MB
    assert exit_code(machine, "eat-memory 50 5") == 0
    assert exit_code(machine, "eat-memory 400") == 137
    wait_until(lambda: "shortage: node-memory" in machine.log_tail(200), "the kill is noted", 60)

    space = os.statvfs(machine.state_dir)
    assert space.f_files == 4096
    assert space.f_bavail < space.f_bfree < 256 * MB // space.f_frsize  # root has a reserve
    assert exit_code(machine, "use-inodes /tmp/cache") == 1
    assert os.statvfs(machine.state_dir).f_favail < 20
    machine.stop_daemon()


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--memory=1", "'1' is not a size"),
        ("--memory=1M", "at least 16M"),
        ("--disk=m4=1G", "the machines are m1, m2, m3"),
        ("--inodes=100", "needs a size of the disk"),
        ("--inodes=many", "give a number"),
    ],
)
def test_a_wrong_size_is_refused(option: str, error: str) -> None:
    with pytest.raises(LabError, match=error):
        CliRunner().invoke(
            command_line.lab, [f"--prefix=t{os.getpid()}", "up", option], catch_exceptions=False
        )


def test_a_machine_does_not_change_its_size(cluster: Cluster) -> None:
    cluster.prepare(1)
    with pytest.raises(LabError, match="m1 exists with another size"):
        Cluster(cluster.prefix, sizes={"m1": SIZE}).prepare(1)
