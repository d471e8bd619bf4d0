"""Tests the sockets of the API, and the messages between the daemon and systemd."""

import asyncio
import grp
import math
import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from common.errors import Conflict, Invalid
from node.host.systemd import extend_timeout, feed_watchdog, is_host_shutting_down, notify_ready
from node.listeners.api_sockets import open_sockets
from tests.support.ports import free_port


def test_only_root_and_a_group_can_use_the_api_socket(tmp_path: Path) -> None:
    path = tmp_path / "run" / "shoal.sock"
    group = grp.getgrgid(os.getgid()).gr_name
    (listening,) = open_sockets((f"unix://{path}",), group)
    with closing(listening):
        assert path.stat().st_mode & 0o777 == 0o660
        assert path.stat().st_gid == os.getgid()


@pytest.mark.parametrize("abstract", [True, False])
def test_systemd_is_told_when_the_daemon_is_ready_or_needs_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool
) -> None:
    notify_ready()  # without a socket for notifications, nothing is sent
    name = f"{tmp_path}/notify"
    with closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as manager:
        manager.bind(f"\0{name}" if abstract else name)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}" if abstract else name)
        notify_ready()
        assert manager.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
        for seconds, told in ((90.5, b"90500000"), (math.inf, b"1800000000")):
            extend_timeout(seconds)
            assert manager.recv(100, socket.MSG_DONTWAIT) == b"EXTEND_TIMEOUT_USEC=" + told


@pytest.mark.parametrize("watched", [True, False])
async def test_the_daemon_regularly_reports_to_systemds_watchdog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, watched: bool
) -> None:
    with closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as manager:
        manager.bind(f"{tmp_path}/notify")
        monkeypatch.setenv("NOTIFY_SOCKET", f"{tmp_path}/notify")
        monkeypatch.setenv("WATCHDOG_USEC", "20000")
        monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()) if watched else "1")
        feeding = asyncio.get_running_loop().create_task(feed_watchdog())
        if not watched:  # the variables are for another process, whose id is in WATCHDOG_PID
            await feeding
            return
        manager.setblocking(False)
        for _ in range(3):
            assert await asyncio.get_running_loop().sock_recv(manager, 100) == b"WATCHDOG=1"
        feeding.cancel()


@pytest.mark.parametrize(
    ("answer", "stops"),
    [
        ("ActiveState=inactive\nJob=10", True),
        ("ActiveState=active\nJob=", True),
        ("ActiveState=inactive\nJob=", False),
        ("", False),
    ],
)
def test_the_daemon_asks_systemd_whether_the_machine_shuts_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, stops: bool
) -> None:
    assert not is_host_shutting_down(tmp_path / "systemd does not run")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert not is_host_shutting_down(tmp_path)  # PATH has no `systemctl`
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\necho '{answer}'\n")
    systemctl.chmod(0o755)
    assert is_host_shutting_down(tmp_path) is stops


def test_the_socket_of_a_crashed_daemon_is_replaced_but_no_live_socket(tmp_path: Path) -> None:
    path = tmp_path / "shoal.sock"
    for listening in open_sockets((f"unix://{path}",), "no such group"):
        listening.close()  # after a crash, the socket's file still exists
    assert path.is_socket()
    (listening,) = open_sockets((f"unix://{path}",), "no such group")
    with closing(listening), pytest.raises(Conflict, match="another daemon is running on"):
        open_sockets((f"unix://{path}",), "")


def test_api_sockets_opened_before_a_failure_are_closed(tmp_path: Path) -> None:
    with closing(socket.create_server(("127.0.0.1", free_port()))) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(Invalid, match=f"port {port} is in use"):
            open_sockets((f"unix://{tmp_path}/a", f"tcp://127.0.0.1:{port}"), "")
    for listening in open_sockets((f"unix://{tmp_path}/a", f"tcp://127.0.0.1:{port}"), ""):
        listening.close()


@pytest.mark.parametrize(
    ("host", "says"),
    [
        ("tcp://0.0.0.0:2375", "only loopback addresses are allowed"),
        ("tcp://192.0.2.1", "only loopback"),
        ("tcp://example:1", "not an IPv4 address"),
        ("tcp://127.0.0.1:0", "between 1 and 65535"),
        ("npipe://x", "neither unix"),
        ("unix://relative", "must be absolute"),
        ("unix:///" + "x" * 120, "at most 107 bytes"),
    ],
)
def test_invalid_or_unprotected_api_hosts_are_refused(host: str, says: str) -> None:
    with pytest.raises(Invalid, match=says):
        open_sockets((host,), "")


def test_with_tls_the_api_can_listen_on_all_addresses() -> None:
    port = free_port()
    (listening,) = open_sockets((f"tcp://0.0.0.0:{port}",), "", secure=True)
    with closing(listening):
        assert listening.getsockname() == ("0.0.0.0", port)


def test_a_file_at_the_path_of_the_api_socket_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_text("data")
    with pytest.raises(Invalid, match="is in the way"):
        open_sockets((f"unix://{path}",), "")
    assert path.read_text() == "data"
    with pytest.raises(Invalid, match=r"cannot listen on .*precious/shoal.sock"):
        open_sockets((f"unix://{path}/shoal.sock",), "")
