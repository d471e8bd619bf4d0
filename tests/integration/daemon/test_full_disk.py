"""Fills the small disk of a manager, and checks what a user sees until it has space again."""

import re
import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
WAIT_S = 120


def shoal(machine, *words, stdin=None):
    """Return the exit code and all output of a command."""
    argv = [sys.executable, "-m", "cli.main", *words]
    done = subprocess.run(
        argv, env=machine.shell_environment(), input=stdin, capture_output=True, text=True,
        timeout=WAIT_S, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout + done.stderr


def create(machine, name, script, *flags):
    where = f"node.hostname=={machine.name}"
    code, output = shoal(
        machine, "service", "create", "-d", "--no-resolve-image", "--stop-signal", "KILL",
        "--name", name, "--constraint", where, *flags, "busybox:latest", "sh", "-c", script,
    )  # fmt: skip
    assert code == 0, output


def problems(machine):
    return str(machine.api.get("/shoal/problems"))


def running(machine):
    return {one["Names"][0]: one["Id"] for one in machine.api.get("/containers/json")}


def is_manager(machine):
    return machine.api.get("/info")["Swarm"]["ControlAvailable"]


def fill(machine):
    """Take the last byte of the disk."""
    machine.exec("sh", "-c", f"cat /dev/zero >> {machine.state_dir}/filler; true")


def write_until_paused(machine, via):
    """Change the cluster until the Raft log needs another segment."""
    for number in range(40):
        if not is_manager(machine):
            return
        text = "".join(f"config {number}, line {line}\n" for line in range(20_000))
        shoal(via, "config", "create", f"c{number}", "-", stdin=text)
    raise AssertionError("the Raft log still has room")


@pytest.mark.release_check
def test_a_full_disk_passes_without_a_restart(cluster):
    cluster.prepare(3, managers=3)
    small, other, _ = cluster.machines
    small.boot()
    small.exec("mount", "-t", "tmpfs", "-o", "size=128m", "small", str(small.state_dir))
    cluster.up(3, managers=3)
    small.api.load(images.busybox(cluster.directory / "busybox.tar"))
    create(small, "db", "sleep 1000", "--mount", "source=rows,target=/data")
    wait_until(lambda: running(small), "db runs", WAIT_S)
    database, daemon = running(small), small.daemon

    # The log of a task that is never stopped ends at the reserve, and is named.
    stateful = ("--label", "shoal.stateful=on")
    create(small, "chatty", "yes $(seq 200)", "--log-opt", "max-size=1g", *stateful)
    wait_until(lambda: "has a full disk" in problems(other), "why says it", WAIT_S)
    why = " ".join(shoal(other, "why")[1].split())
    assert re.search(r"^error m1: .* the log of container chatty\.1\.\w+ takes 1\d\d MB", why)
    assert "Largest: the log of container chatty.1." in shoal(small, "system", "df")[1]
    assert int(small.exec("stat", "-f", "-c", "%a", str(small.state_dir))) > 1000  # pages

    # Another program takes the reserve. m1 has led since the start.
    fill(small)
    write_until_paused(small, other)
    wait_until(lambda: "m1 has no space for its Raft log" in problems(small), "it is told", WAIT_S)
    why, listed = shoal(small, "why")[1], shoal(small, "node", "ls")[1]
    assert not re.search("forget|is down|start m1", why)
    assert re.search(r"m1 +Ready +Active +Unreachable", listed)
    assert "m1 has a full disk" in listed

    assert shoal(small, "service", "rm", "chatty")[0] == 0
    wait_until(lambda: is_manager(small) and problems(small) == "[]", "it has passed", WAIT_S)
    assert (running(small), small.daemon) == (database, daemon)
