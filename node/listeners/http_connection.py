"""HTTP connections that still answer a client after it has closed its sending side.

By default, aiohttp closes a connection as soon as the client stops sending, and the answer is lost.
This affects `printf 'GET …' | nc -N`, and clients that shut down their side after a request.

Only a write can show whether such a client still reads. But endless answers, such as new log lines,
can pause for hours. So their handlers treat such a client as disconnected (`is_disconnected`).
"""

import asyncio
import json
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from aiohttp import StreamReader, web
from aiohttp.abc import AbstractStreamWriter

from common.errors import ShoalError
from common.model.access_control import Caller
from node.listeners.api_sockets import BACKLOG
from node.listeners.client_limits import ADMIN, ConnectionMeter, MeteredClient
from node.listeners.connection_cap import CappedConnection, new_connection_limiter
from node.listeners.tls_transport import TlsServerProtocol

# Seconds that aiohttp gets to read a request after the client has stopped sending. If the request
# is still incomplete then, the connection is closed.
_BODY_S = 0.1
# Set in a request that may take any time, and whose handler is cancelled if the client disconnects.
IS_ENDLESS = web.RequestKey("is_endless", bool)


class HijackedResponse(web.StreamResponse):
    """Tells aiohttp that the response was already sent, without aiohttp's help."""

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        return None

    async def write_eof(self, data: bytes = b"") -> None:
        return None


class HttpConnection(web.RequestHandler):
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


class MeteredConnection(HttpConnection):
    """A connection from another machine or a container. `client_limits.py` has its limits."""

    __slots__ = ("_body", "_meter", "_outer", "_who")

    def __init__(
        self, server: web.Server, who: Callable[[asyncio.BaseTransport], MeteredClient]
    ) -> None:
        super().__init__(server, loop=asyncio.get_running_loop(), **server._kwargs)
        self._who = who
        self._body: StreamReader | None = None  # of the request that is still arriving

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._outer = cast(asyncio.Transport, transport)
        self._meter = meter = ConnectionMeter(self._who(transport), self._refuse)
        # This task ends with the connection, but only after the request that it is serving.
        assert self._task_handler is not None
        self._task_handler.add_done_callback(lambda _: meter.close())
        meter.open()

    def data_received(self, data: bytes) -> None:
        if self._force_close or self._upgraded or self._payload_parser is not None:
            super().data_received(data)
            return
        meter, body, count = self._meter, self._body, self._request_count
        content = 0 if body is None else body.total_bytes
        super().data_received(data)
        if self._request_count > count and self._messages:
            message, self._body = self._messages[-1]
            meter.on_headers(len(data), getattr(message, "path", ""))
        elif body is not None and (body.total_bytes > content or body.is_eof()):
            meter.on_body(max(len(data), body.total_bytes - content))  # it may be compressed
        elif data:
            meter.on_partial_headers(len(data))
        if self._body is not None and (self._body.is_eof() or self._upgraded):
            self._body = None
            meter.on_request_complete()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        try:
            return await super().finish_response(request, resp, start_time)
        finally:
            if not self._messages:
                self._meter.on_response_sent()

    def _refuse(self, error: ShoalError) -> None:
        """Close the connection. Tell the client why, unless another answer has begun."""
        request = self._current_request
        if not self._force_close and (request is None or not request.writer.output_size):
            body = json.dumps({"message": str(error)})
            self._outer.write(
                f"HTTP/1.1 {error.http_status} Refused\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()
            )
        self.force_close()
        if self._outer.get_write_buffer_size():  # the client does not read
            self._outer.abort()


def _admin(transport: asyncio.BaseTransport) -> MeteredClient:
    return MeteredClient(None, lambda: ADMIN)


async def serve_http(
    listening: socket.socket,
    tls: ssl.SSLContext | None,
    runner: web.AppRunner,
    who: Callable[[asyncio.BaseTransport], MeteredClient] = _admin,
) -> asyncio.Server:
    """Serve the application of `runner` on `listening`, until the returned server is closed.

    `who` names the client of a connection, right after its TLS handshake.
    """
    loop, server = asyncio.get_running_loop(), runner.server
    assert server is not None, "the runner has been set up"

    def connect() -> asyncio.Protocol:
        return HttpConnection(server, loop=loop, **server._kwargs)

    def secure(leave: Callable[[], None]) -> asyncio.Protocol:
        def trusted() -> asyncio.Protocol:
            leave()
            return MeteredConnection(server, who)

        assert tls is not None
        return TlsServerProtocol(tls, trusted)

    make = connect if tls is None else partial(CappedConnection, new_connection_limiter(), secure)
    return await loop.create_server(make, sock=listening, backlog=BACKLOG)


def is_disconnected(request: web.BaseRequest) -> bool:
    """Whether the client has closed the connection, or at least its sending side."""
    transport, connection = request.transport, request.protocol
    if transport is None or transport.is_closing():
        return True
    return isinstance(connection, HttpConnection) and connection.has_ended
