"""Tests the error of a command that is sent to a locked manager."""

import json
import socket

import pytest
from click.testing import CliRunner

from cli.client.connection import UnixConnection
from cli.main import shoal
from common.errors import Locked


def test_a_locked_manager_is_unlocked_with_shoal(monkeypatch: pytest.MonkeyPatch) -> None:
    """The API has Docker's text, which names the command `docker`."""
    body = json.dumps({"message": str(Locked())}).encode()
    head = f"HTTP/1.1 503 Unavailable\r\nContent-Length: {len(body)}\r\n\r\n".encode()

    ours, theirs = socket.socketpair()
    monkeypatch.setattr(UnixConnection, "connect", lambda _: ours)
    with theirs:
        theirs.sendall(head + body)
        shown = CliRunner().invoke(shoal, ["-H", "unix:///none", "node", "ls"])
    assert 'Please use "shoal swarm unlock" to unlock it.' in str(shown.exception)
