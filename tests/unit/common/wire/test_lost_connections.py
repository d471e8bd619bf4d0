"""Tests closing lost connections with the Python version of Debian 12."""

import asyncio
import socket
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.wire.frames import FrameReader, FrameSender
from common.wire.transport_compat import abort, write
from node.api.server.streaming import ResponseWriter


class Lost:
    """Plays the TLS transport of Python 3.11.2 after its connection is lost."""

    def write(self, data: bytes) -> None: ...

    def abort(self) -> None:
        raise AttributeError("'NoneType' object has no attribute '_force_close'")


def test_a_lost_connection_can_be_aborted() -> None:
    abort(None)
    abort(Lost())


async def test_frame_sender_and_reader_can_close_a_lost_connection() -> None:
    sender = FrameSender("/x")
    sender.connection_made(cast(asyncio.Transport, Lost()))
    sender.close()
    reader = FrameReader(cast(Any, Lost()), cast(Any, None), lambda _: None)
    reader.data_received(b"\xff\xff\xff\xff")


async def test_a_failed_answer_on_a_lost_connection_raises_no_other_error() -> None:
    request = cast(Any, SimpleNamespace(transport=Lost()))
    await ResponseWriter(
        request=request, content_type="text/plain", headers={}, idle_s=1.0
    ).__aexit__(ValueError, ValueError(), None)


@pytest.mark.real_time
async def test_a_write_to_a_closed_connection_is_a_network_error() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        _, writer = await asyncio.open_connection(sock=ours)
        write(writer, b"one")
        abort(writer.transport)
        await writer.wait_closed()
        with pytest.raises(ConnectionResetError):
            write(writer, b"two")
        assert theirs.recv(100) == b"one"
