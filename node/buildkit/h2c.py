"""Switches an HTTP/1.1 connection to HTTP/2, if the client asks for it (`Upgrade: h2c`).

Docker's daemon serves BuildKit's protocol in this way. At `/grpc`, the client calls the daemon; at
`/session`, the daemon calls the client. aiohttp does not support HTTP/2, so the transport gets
grpclib's protocol.
"""

import asyncio
from collections.abc import Callable

from aiohttp import web
from grpclib.protocol import H2Protocol

from common.errors import Invalid
from common.wire import transport_compat
from node.listeners.http_connection import HijackedResponse

_PROTOCOL = "h2c"
_HEAD = f"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: {_PROTOCOL}\r\n\r\n".encode()


class _Upgraded(asyncio.Protocol):
    """Passes all data to `http2`. Tells `http1` and `http2` when the connection ends."""

    def __init__(self, http1: asyncio.BaseProtocol, http2: H2Protocol) -> None:
        self._http1 = http1
        self._http2 = http2
        self.lost = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self._http2.data_received(data)

    def pause_writing(self) -> None:
        self._http2.pause_writing()

    def resume_writing(self) -> None:
        self._http2.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        self._http2.connection_lost(exc)
        self._http1.connection_lost(exc)


def check_upgrade(request: web.Request) -> None:
    """Raise Invalid if the request does not ask for HTTP/2."""
    if request.headers.get("Upgrade", "").lower() != _PROTOCOL:
        raise Invalid(f"{request.path} is for BuildKit's clients: Upgrade has to be {_PROTOCOL}")


async def serve_http2(
    request: web.Request, http2: H2Protocol, begun: Callable[[], None] = lambda: None
) -> web.StreamResponse:
    """Use HTTP/2 until the client disconnects. Calls `begun` when the connection is ready."""
    await request.read()
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the client has disconnected")
    upgraded = _Upgraded(transport.get_protocol(), http2)
    transport.set_protocol(upgraded)
    try:
        transport_compat.write(transport, _HEAD)
        http2.connection_made(transport)
        begun()
        await upgraded.lost.wait()
    finally:
        transport.close()
    return HijackedResponse()
