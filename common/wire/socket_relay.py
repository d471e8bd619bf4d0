"""Carries the bytes of a Unix socket's connection over a stream to another daemon.

Both ends run `relay`. An empty message says that the sender's socket has stopped sending, as in
`echo x | docker exec -i …`. The end of the stream says that the socket was closed.
"""

import asyncio
import contextlib
import select
import socket
from typing import Protocol

from common.asyncio_tasks import race
from common.wire.message_stream import Stream, StreamClosed

PIECE = 64 * 1024  # the longest message, in bytes
LIMIT = 2 * PIECE  # for the streams
_HANG_UP_CHECK_S = 0.5
_LAST_OUTPUT_S = 5.0  # how long a socket may take to read what has arrived before the stream broke


class RelayStream(Stream, Protocol):
    async def ask_to_close(self) -> None:
        """Let the other end close the stream when it has received all earlier messages."""
        ...


async def relay(connection: socket.socket, stream: RelayStream) -> None:
    """Copy in both directions until one side is closed. The caller closes both afterwards."""
    async with race(_receive(connection, stream), _send(connection, stream)):
        pass


async def _receive(connection: socket.socket, stream: RelayStream) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(StreamClosed):
        while True:
            data = await stream.receive()
            # A server that refuses an upload closes its socket. Its answer still has to be sent.
            with contextlib.suppress(OSError):
                if data:
                    await loop.sock_sendall(connection, data)
                else:
                    connection.shutdown(socket.SHUT_WR)


async def _send(connection: socket.socket, stream: RelayStream) -> None:
    loop = asyncio.get_running_loop()
    try:
        while data := await loop.sock_recv(connection, PIECE):
            await stream.send(data)
        await stream.send(b"")
        await _wait_closed(connection)
    except StreamClosed:
        await asyncio.sleep(_LAST_OUTPUT_S)
        return
    except OSError:
        pass  # the socket was closed with unread input
    # If this end closed the stream, TLS would drop what a slow reader has not taken in 30 seconds.
    await stream.ask_to_close()
    await asyncio.Event().wait()  # until `_receive` ends


async def _wait_closed(connection: socket.socket) -> None:
    # The event loop cannot tell a closed socket from one that has only stopped sending.
    hung_up = select.poll()
    hung_up.register(connection, 0)
    while not hung_up.poll(0):  # noqa: ASYNC110
        await asyncio.sleep(_HANG_UP_CHECK_S)
