"""HTTP connections that still answer a client after it has closed its sending side.

By default, aiohttp closes a connection as soon as the client stops sending, and the answer is lost.
This affects `printf 'GET …' | nc -N`, and clients that shut down their side after a request.

Only a write can show whether such a client still reads. But endless answers, such as new log lines,
can pause for hours. So their handlers treat such a client as disconnected (`is_disconnected`).
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from aiohttp import web

from common.model.access import Caller
from node.listeners.api_sockets import BACKLOG
from node.listeners.capped import Capped, new_cap
from node.listeners.tls_transport import TlsServerProtocol

# Seconds that aiohttp gets to read a request after the client has stopped sending. If the request
# is still incomplete then, the connection is closed.
_BODY_S = 0.1


class Connection(web.RequestHandler):
    """An HTTP connection of one client."""

    __slots__ = ("has_ended", "sender")

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self.has_ended = False  # the client has closed its sending side
        self.sender: Caller | str | None = None  # what `identify` has found for this connection

    def eof_received(self) -> bool:  # type: ignore[override]  # with the return type of asyncio
        """Handle the end of the client's data.

        Return True if the connection must stay open for an answer.
        """
        is_idle = self._waiter is not None and not self._waiter.done()
        if is_idle or not self._request_count or self._waits_for_more:
            return False
        self.has_ended = True
        self.close()  # aiohttp closes the connection after the current response
        self._loop.call_later(_BODY_S, self._end_unfinished_request)
        return True

    def _end_unfinished_request(self) -> None:
        if self._waits_for_more and self.transport is not None:
            self.transport.close()

    @property
    def _waits_for_more(self) -> bool:
        """Whether a handler still reads from the client: a request's body or WebSocket messages."""
        request = self._current_request
        is_unfinished = request is not None and not request.content.is_eof()
        return is_unfinished or self._payload_parser is not None


async def serve(
    listening: socket.socket, tls: ssl.SSLContext | None, runner: web.AppRunner
) -> asyncio.Server:
    """Serve the application of `runner` on `listening`, until the returned server is closed."""
    loop, server = asyncio.get_running_loop(), runner.server
    assert server is not None, "the runner has been set up"

    def connect() -> asyncio.Protocol:
        return Connection(server, loop=loop, **server._kwargs)

    def secure(leave: Callable[[], None]) -> asyncio.Protocol:
        def trusted() -> asyncio.Protocol:
            leave()
            return connect()

        assert tls is not None
        return TlsServerProtocol(tls, trusted)

    make = connect if tls is None else partial(Capped, new_cap(), secure)
    return await loop.create_server(make, sock=listening, backlog=BACKLOG)


def is_disconnected(request: web.BaseRequest) -> bool:
    """Whether the client has closed the connection, or at least its sending side."""
    transport, connection = request.transport, request.protocol
    if transport is None or transport.is_closing():
        return True
    return isinstance(connection, Connection) and connection.has_ended
