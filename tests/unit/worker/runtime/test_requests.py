"""Tests how the shim process answers requests of the daemon."""

import contextlib
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from worker.runtime import ipc
from worker.runtime.reactor import Reactor
from worker.runtime.shim.container import Container, OperationError, Process
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.shim import Shim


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
    shim._launcher.execute.side_effect = AssertionError("the exec was started")
    request = {"n": 1, "container": "c", "exec": "e", "process": {"args": ["true"]}}
    with pytest.raises(OperationError, match=text):
        Shim.op_exec(shim, request, [0, 1, 2])
