"""Tests how the shim process answers requests of the daemon."""

import contextlib
import signal
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from worker.runtime import ipc
from worker.runtime.reactor import Reactor
from worker.runtime.shim.container import Container, OperationError, Process
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.shim import Shim
from worker.runtime.shim.supervisor import Supervisor

SEND_SIGNAL = "common.linux_calls.pidfd_send_signal"


@pytest.mark.parametrize("error", [OverflowError("too large"), TypeError(), AssertionError()])
def test_a_request_that_fails_unexpectedly_is_answered(tmp_path: Path, error: Exception) -> None:
    def handle(request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        raise error

    reactor, server = Reactor(), ipc.listen(str(tmp_path), ipc.SOCKET)
    link = DaemonConnection(reactor, server, handle, lambda: None)
    link.open()
    with contextlib.closing(ipc.connect(str(tmp_path), ipc.SOCKET)) as client:
        ipc.send(client, {"op": "signal", "n": 7})
        for _ in range(2):  # accept the connection, and then read the request
            for fd, events in reactor._epoll.poll(1):
                reactor._handlers[fd](events)
        answer, _ = ipc.receive(client)
        assert answer == {"n": 7, "error": str(error) or type(error).__name__, "code": 128}
    assert isinstance(link._daemon, socket.socket)
    link._drop()
    server.close()
    reactor._epoll.close()


@pytest.mark.parametrize(
    ("process", "text"),
    [(Process(1, 8, report=9), "is still starting"), (Process(1, -1), "is not running")],
)
def test_an_exec_needs_a_container_whose_program_runs(process: Process, text: str) -> None:
    shim, container = Mock(), Container("c", "/missing", Mock())
    container.process = process
    shim._running.return_value = container
    shim._launcher.exec_in_container.side_effect = AssertionError("the exec was started")
    request = {"n": 1, "container": "c", "exec": "e", "process": {"args": ["true"]}}
    with pytest.raises(OperationError, match=text):
        Shim.op_exec(shim, request, [0, 1, 2])


def test_a_list_breaks_off_the_stuck_starts_of_an_earlier_daemon() -> None:
    shim = Mock(_link=Mock(session=2))
    with patch("worker.runtime.shim.supervisor.OomLog"):
        shim._supervisor = Supervisor(Mock(), Mock(), shim._link)
    stuck, of_runc, new = (Process(1, pidfd, report=9) for pidfd in (5, 6, 7))
    new.session = 2
    for process in (stuck, of_runc, new, Process(1, 8)):
        container = Container(str(process.pidfd), "/missing", Mock())
        container.process, container.record = process, None if process is of_runc else Mock()
        shim._supervisor.containers[container.id] = container
    with (
        patch(SEND_SIGNAL) as send,
        patch("time.monotonic", return_value=100),
    ):
        Shim._list(shim, 1, 2, until=101)
        send.assert_not_called()
        Shim._list(shim, 1, 2, until=100)
    assert [call.args for call in send.call_args_list] == [(5, signal.SIGKILL), (6, signal.SIGKILL)]
    assert stuck.failure is not None
    shim._link.send.assert_not_called()


def test_a_followed_log_does_not_disconnect_a_busy_daemon() -> None:
    link = DaemonConnection(Mock(), Mock(), Mock(), Mock())
    link._daemon = Mock()
    shim = Mock(_link=link, _grown=set())
    with patch.object(ipc, "send", side_effect=BlockingIOError):
        for identity in ["loud"] * 5000 + ["quiet"]:
            shim._grown.add(identity)
            Shim._after_turn(shim)
    assert link.connected
    with patch.object(ipc, "send") as send:
        link._flush()
        Shim._after_turn(shim)
    assert {call.args[1]["container"] for call in send.call_args_list} == {"loud", "quiet"}


@pytest.mark.parametrize(
    ("asked", "is_refused", "kills_all"),
    [
        ({"signal": signal.SIGKILL}, True, True),
        ({"signal": signal.SIGKILL}, False, False),
        ({"signal": signal.SIGTERM}, True, False),
        ({"signal": signal.SIGKILL, "exec": "e"}, True, False),
    ],
)
def test_only_a_containers_refused_sigkill_goes_to_its_cgroup(asked, is_refused, kills_all) -> None:
    shim, container = Mock(), Container("c", "/missing", Mock())
    container.process, container.execs["e"] = Process(1, 8), Process(2, 9)
    shim._running.return_value = container
    fails = is_refused and not kills_all
    with (
        patch(SEND_SIGNAL, side_effect=PermissionError if is_refused else None),
        pytest.raises(PermissionError) if fails else contextlib.nullcontext(),
    ):
        Shim.op_signal(shim, {"container": "c"} | asked, [])
    assert shim._supervisor.kill_all.called == kills_all
