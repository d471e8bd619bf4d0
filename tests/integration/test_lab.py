"""Tests the lab's machines: connected, disconnected, switched off, and removed."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import leaks
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError
from lab.routes import Client

pytestmark = pytest.mark.root
BOOT_ID = "/proc/sys/kernel/random/boot_id"
PREFIX = f"t-lab-{os.getpid()}"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Start two machines without daemons."""
    before = leaks.snapshot(PREFIX)
    made = Cluster(PREFIX)
    try:
        made.prepare(2)
        made.each(Machine.boot)
        yield made
    finally:
        Cluster(PREFIX).down()
    assert leaks.difference(before, leaks.snapshot(PREFIX)) == []


def reaches(source: Machine, target: str) -> bool:
    argv = ["busybox", "ping", "-c", "1", "-W", "1", target]
    return source.run(argv, check=False).returncode == 0


def test_lab_machines_are_isolated_and_reach_each_other(cluster: Cluster) -> None:
    one, two = cluster.machines
    assert one.exec("hostname").strip() == "m1"
    assert sorted(one.exec("ls", "/sys/class/net").split()) == ["eth0", "lo"]
    wait_until(lambda: reaches(one, two.ip), "m2 is reached", 10)
    wait_until(lambda: reaches(two, one.ip), "m1 is reached", 10)
    assert cluster.switch.run(["busybox", "ping", "-c", "1", one.ip]).returncode == 0
    one.exec("mount", "-t", "tmpfs", "none", "/mnt")
    assert " /mnt " in one.exec("cat", "/proc/mounts")
    for elsewhere in (two.exec("cat", "/proc/mounts"), Path("/proc/mounts").read_text()):
        assert " /mnt " not in elsewhere
    assert "memory" in one.exec("ls", "/sys/fs/cgroup") or Path(
        "/sys/fs/cgroup/cgroup.controllers"
    ).exists()  # fmt: skip


def test_a_timeout_names_the_machine_and_the_command(cluster: Cluster) -> None:
    with pytest.raises(LabError, match=r"m1: `sleep 100` took over 0.1 s"):
        cluster.machines[0].exec("sleep", "100", deadline_s=0.1)


def test_a_machine_can_be_disconnected_in_one_or_both_directions(cluster: Cluster) -> None:
    one, two = cluster.machines
    two.cut()
    assert cluster.switch.is_cut("m2")
    assert not reaches(one, two.ip)
    two.heal()
    wait_until(lambda: reaches(one, two.ip), "the link is up again", 10)
    for direction in ("in", "out"):
        two.cut(direction)  # type: ignore[arg-type]
        two.cut(direction)  # type: ignore[arg-type]
        assert cluster.switch.is_cut("m2")
        assert not cluster.switch.is_cut("m1")
        assert not reaches(one, two.ip)
        two.heal()
        two.heal()
        assert not cluster.switch.is_cut("m2")
        wait_until(lambda: reaches(one, two.ip), "nothing is lost any more", 10)


def run_lab(*words: str) -> str:
    return subprocess.check_output(
        [sys.executable, "-m", "lab", "--prefix", PREFIX, *words], text=True
    )


def test_cutting_a_path_leaves_the_other_paths(cluster: Cluster) -> None:
    cluster.prepare(3)
    one, two, three = cluster.machines
    three.boot()
    run_lab("cut-path", "m1", "m2")
    wait_until(lambda: reaches(three, one.ip) and reaches(three, two.ip), "m3 reaches both", 10)
    assert not reaches(one, two.ip)
    assert not cluster.switch.is_cut("m1")
    two.heal()
    wait_until(lambda: reaches(one, two.ip), "the path is back", 10)


def test_a_lossy_machine_gets_some_of_its_packets(cluster: Cluster) -> None:
    one, two = cluster.machines
    wait_until(lambda: reaches(one, two.ip), "m2 is reached", 10)
    ping = ("busybox", "ping", "-c", "100", "-i", "0.002", "-W", "1", two.ip)
    run_lab("loss", "m2", "30")
    assert 10 < one.exec(*ping).count("bytes from") < 90
    two.heal()
    assert cluster.switch.faults("m2") == []
    with pytest.raises(LabError, match="101 %: give 1 to 100"):
        two.lose_packets(101)


def test_a_frozen_machine_neither_runs_nor_answers(cluster: Cluster) -> None:
    one, two = cluster.machines
    ticks = two.state_dir / "ticks"
    script = f"while sleep 0.02; do echo >>{ticks}; done"
    two.exec("sh", "-c", f"unshare --pid --fork sh -c '{script}' >/dev/null 2>&1 &")
    wait_until(ticks.exists, "a container runs", 10)
    run_lab("freeze", "m2")
    assert "frozen" in run_lab("status")
    before = ticks.read_text()
    assert not reaches(one, two.ip)
    assert ticks.read_text() == before
    run_lab("thaw", "m2")
    wait_until(lambda: ticks.read_text() != before and reaches(one, two.ip), "m2 continues", 10)
    two.freeze()
    two.kill()
    two.boot()
    wait_until(lambda: reaches(one, two.ip), "m2 is not frozen after a boot", 10)


def connect_to_echo(cluster: Cluster, machine: Machine) -> socket.socket:
    machine.exec("sh", "-c", "busybox nc -l -p 80 -e cat >/dev/null 2>&1 &")
    wait_until(lambda: ":80 " in machine.exec("ss", "-ltn"), "the server listens", 10)
    connection = Client(cluster, machine.ip).connect("")
    connection.sendall(b"1")
    assert connection.recv(1) == b"1"
    return connection


def test_a_power_failure_closes_no_connection_but_a_shutdown_does(cluster: Cluster) -> None:
    one, two = cluster.machines
    with connect_to_echo(cluster, one) as killed, connect_to_echo(cluster, two) as halted:
        one.kill()
        two.halt()
        assert halted.recv(1) == b""
        killed.setblocking(False)
        with pytest.raises(BlockingIOError):
            killed.recv(1)


def test_killing_a_machine_ends_its_processes_and_keeps_its_disk(cluster: Cluster) -> None:
    one, two = cluster.machines
    (one.state_dir / "kept").write_text("1")
    (one.run_dir / "lost").write_text("1")
    one.exec("setsid", "--fork", "sh", "-c", "exec sleep 1000 >/dev/null 2>&1")
    sleeping = [process for pid, process in one.processes.items() if pid != 1]
    assert sleeping
    boot = one.exec("cat", BOOT_ID)
    assert boot != Path(BOOT_ID).read_text()
    one.kill()
    assert not any(process.alive for process in sleeping)
    assert (one.state_dir / "kept").exists()
    assert not (one.run_dir / "lost").exists()
    with pytest.raises(LabError, match="m1 is not up"):
        one.exec("true")
    one.kill()
    one.boot()
    assert one.exec("cat", BOOT_ID) not in (boot, Path(BOOT_ID).read_text())
    wait_until(lambda: reaches(two, one.ip), "m1 is reached again", 10)


def test_killing_a_machine_removes_its_cgroups(cluster: Cluster) -> None:
    (one, _) = cluster.machines
    hierarchy = "pids" if Path("/sys/fs/cgroup/pids").is_dir() else "."
    group = Path("/sys/fs/cgroup", hierarchy, one.cgroup_parent, "payload")
    one.exec("mkdir", "-p", str(group))
    script = f"echo $$ > {group}/cgroup.procs; exec sleep 1000 >/dev/null 2>&1"
    one.exec("setsid", "--fork", "sh", "-c", script)
    wait_until(lambda: bool((group / "cgroup.procs").read_text()), "it has joined", 5)
    assert any("payload" in line for line in leaks.snapshot(PREFIX).cgroups)
    one.kill()
    assert not group.exists()


def test_the_command_lab_down_removes_machines_of_another_process(cluster: Cluster) -> None:
    """The command finds the machines by the lab's files on disk."""
    found = Cluster(PREFIX)
    assert found.exists
    assert [machine.init for machine in found.machines] == [
        machine.init for machine in cluster.machines
    ]
    (found.directory / "lab.json").unlink()  # the lab can be removed even without this file
    argv = [sys.executable, "-m", "lab", "--prefix", PREFIX, "down"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert leaks.snapshot(PREFIX).processes == frozenset()
    assert not found.directory.exists()


def test_a_machine_can_boot_again_after_its_init_process_was_killed(cluster: Cluster) -> None:
    one, two = cluster.machines
    init = one.init
    assert init is not None
    init.signal(signal.SIGKILL)
    assert init.wait(10)
    assert one.init is None
    one.boot()
    wait_until(lambda: reaches(two, one.ip), "m1 is reached again", 10)


STAND_IN = """
import http.server, os, socketserver, sys, tomllib
config = tomllib.load(open(sys.argv[sys.argv.index("--config") + 1], "rb"))
path = config["hosts"][0].removeprefix("unix://")
if config["labels"].get("broken"):
    sys.exit("it is broken")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"pid": %d}' % os.getpid())
    def address_string(self):
        return ""
if os.path.exists(path):
    os.unlink(path)
socketserver.UnixStreamServer(path, Handler).serve_forever()
"""


@pytest.fixture
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a program that takes the place of the daemon, and only answers requests."""
    (tmp_path / "node").mkdir()
    (tmp_path / "node" / "__init__.py").touch()
    (tmp_path / "node" / "main.py").write_text(STAND_IN)
    monkeypatch.setattr("lab.machine._PROJECT", tmp_path)


def test_a_daemon_is_started_found_again_killed_and_stopped(
    cluster: Cluster, stand_in: None
) -> None:
    one = cluster.machines[0]
    one.settings = {"labels": {"disk": "ssd"}}
    one.start_daemon()
    first = one.daemon
    assert first is not None
    assert one.processes[one.api.get("/info")["pid"]] == first
    assert Cluster(PREFIX).machine("m1").daemon == first
    one.start_daemon()
    assert one.daemon == first, "it ran already"
    for end in (one.kill_daemon, one.stop_daemon, one.kill):
        running = one.daemon
        assert running is not None
        end()
        assert not running.alive
        assert one.daemon is None
        one.start_daemon()
    one.kill_daemon()
    one.settings = {"labels": {"broken": "yes"}}
    with pytest.raises(DaemonEnded, match="it is broken"):
        one.start_daemon()


def test_errors_of_the_lab_command_are_one_line() -> None:
    argv = [sys.executable, "-m", "lab", "--prefix", f"{PREFIX}-none"]
    for command in (["status"], ["cut", "m1"], ["kill", "m9"], ["start", "m1"]):
        done = subprocess.run([*argv, *command], capture_output=True, text=True, check=False)
        assert done.returncode == 1
        assert done.stderr.startswith("lab: ")
        assert done.stderr.count("\n") == 1
