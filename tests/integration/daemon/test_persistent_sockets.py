"""Checks that the API's socket stays the same while systemd restarts the daemon.

A hard link to the socket takes the place of a socket that is mounted in a container.
"""

import os
import socket
from pathlib import Path

import pytest

from lab.api import Api, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.lab.user_systemd import UserSystemd, needs_systemd

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), needs_systemd]

UNITS = {
    "basic.target": "[Unit]\nDescription=basics",
    "default.target": "[Unit]\nWants=shoald.service",
}


@pytest.fixture(name="machine")
def _machine(cluster: Cluster) -> Machine:
    cluster.prepare(1)
    return cluster.machines[0]


def restart_daemon(systemd: UserSystemd, machine: Machine) -> None:
    systemd.systemctl("restart", "shoald")


def kill_daemon(systemd: UserSystemd, machine: Machine) -> None:
    """Kill the daemon. `Restart=always` and `RestartSec=1` start it again."""
    before = systemd.systemctl("show", "--property=NRestarts", "shoald")
    systemd.systemctl("kill", "--signal=KILL", "shoald")
    wait_until(
        lambda: systemd.systemctl("show", "--property=NRestarts", "shoald") != before,
        "systemd starts the daemon again", 30,
    )  # fmt: skip


def reload_daemon(systemd: UserSystemd, machine: Machine) -> None:
    before = machine.log.read_text().count("msg=started")
    systemd.systemctl("reload", "shoald")
    wait_until(lambda: machine.log.read_text().count("msg=started") > before, "it starts anew", 60)


def test_a_mounted_api_socket_works_after_restarts_of_the_daemon(
    machine: Machine, tmp_path: Path
) -> None:
    own, mounted = machine.directory / "own.sock", machine.directory / "mounted.sock"
    unit = f"[Socket]\nListenStream={own}\nSocketMode=0600\nService=shoald.service"
    systemd = UserSystemd(machine, tmp_path, {**UNITS, "own.socket": unit})
    os.link(machine.api.path, mounted)
    for change in (restart_daemon, kill_daemon, reload_daemon, restart_daemon):
        change(systemd, machine)
        assert Api(mounted).get("/_ping", deadline_s=60) == "OK"
        assert os.path.samefile(mounted, machine.api.path)

    # If a client connects while no daemon runs, the next daemon answers.
    systemd.systemctl("kill", "--signal=STOP", "shoald")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(mounted))
        client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
        kill_daemon(systemd, machine)
        client.settimeout(60)
        assert client.recv(100).startswith(b"HTTP/1.0 200 OK")

    # A stopped service has no sockets, but a client of an admin's own socket unit starts it.
    systemd.systemctl("stop", "shoald")
    with socket.socket(socket.AF_UNIX) as client, pytest.raises(ConnectionRefusedError):
        client.connect(str(mounted))
    systemd.systemctl("start", "own.socket")
    for change in (lambda *_: None, restart_daemon, reload_daemon):
        change(systemd, machine)
        assert Api(own).get("/_ping", deadline_s=60) == machine.api.get("/_ping") == "OK"
        assert own.stat().st_mode & 0o777 == 0o600
    systemd.exit()
