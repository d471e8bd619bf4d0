"""Serves HTTP at the cluster's port, where anybody can connect, on managers and on workers.

A node with a valid certificate gets an ordinary connection. Any other caller is a stranger: its
connection counts against the limits of `unauthenticated_limits.py`, carries only a few KB, and ends
after `DEADLINE_S` seconds. That is enough to join, or to renew an expired certificate.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from aiohttp import web

from common.asyncio_tasks import cancel_and_wait
from common.crypto.tls import MANAGER
from common.errors import describe_error
from common.fd_ready import wait_fd_ready
from common.log import rate_limited_logger
from common.wire import rpc
from common.wire.transport_compat import abort
from node.host.daemon_limits import HEAD_LIMIT
from node.listeners import tls_accept
from node.listeners.tls_transport import TlsServerProtocol
from node.listeners.unauthenticated_limits import (
    UnauthenticatedConnection,
    UnauthenticatedLimiter,
    max_connections,
)

log = rate_limited_logger(__name__)

DEADLINE_S = rpc.CALL_S  # daemons do not wait longer for their answer
# For the handshake and all requests; joining takes about 3 KB.
UNAUTHENTICATED_BYTES_MAX = 16 * 1024
_QUIET: dict[str, Any] = {"access_log": None}
# Managers forward the requests of API clients, which can have long headers.
_OF_MANAGERS: dict[str, Any] = {"max_line_size": HEAD_LIMIT, "max_field_size": HEAD_LIMIT}

RoleOf = Callable[[ssl.SSLObject], str]
"""Returns the role of the node at the other end of a connection, or "" for a stranger."""


class ClusterServer:
    """Serves `app` from `start` to `close`. `close` waits `close_s` seconds for open requests."""

    def __init__(self, app: web.Application, role_of: RoleOf, close_s: float) -> None:
        self._runner = web.AppRunner(app, shutdown_timeout=close_s, handle_signals=False)
        self._role_of = role_of
        self._strangers = UnauthenticatedLimiter(max_connections())
        self._listening: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._context: ssl.SSLContext | None = None
        self.address = ""  # HOST:PORT at which connections are accepted now
        self.is_closed = False

    async def start(self, listening: socket.socket | None, context: ssl.SSLContext) -> None:
        """Start the server. Without `listening`, it gets no connections until `start_accepting`."""
        self._listening, self._context = listening, context
        await self._runner.setup()
        if listening is not None:
            self.start_accepting(listening)

    def start_accepting(self, listening: socket.socket) -> None:
        """Accept connections on `listening`. `stop_accepting` must have closed an earlier one."""
        if self.is_closed:
            listening.close()
            return
        assert self._context is not None
        self._listening, self.address = listening, "{}:{}".format(*listening.getsockname())
        listening.setblocking(False)
        listening.listen(tls_accept.WAITING_MAX)
        self._accepting = asyncio.get_running_loop().create_task(
            tls_accept.accept_connections(listening, partial(self._serve, self._context)),
            name="listener",
        )

    async def stop_accepting(self) -> None:
        """Close the socket, and the connections of strangers. Safe to repeat."""
        self.address = ""
        try:
            if self._accepting is not None:
                await cancel_and_wait(self._accepting)
        finally:
            if self._listening is not None:
                self._listening.close()

    async def close(self) -> None:
        self.is_closed = True
        await self.stop_accepting()
        await self._runner.cleanup()

    async def _serve(self, context: ssl.SSLContext, connection: socket.socket, host: str) -> None:
        """Serve a new connection until it ends, or until its caller turns out to be a node."""
        task = asyncio.current_task()
        assert task is not None
        visit = UnauthenticatedConnection(host, task.cancel)
        secure = None
        self._strangers.add_connection(visit)
        try:
            async with asyncio.timeout(DEADLINE_S):
                await self._wait_for_turn(connection, visit)
                secure = _Tls(context, partial(self._protocol, visit))
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: cast(_Tls, secure), connection
                )
                await secure.settled.wait()
        except Exception as error:  # noqa: BLE001 - a bad caller must not end the server
            log.debug("a connection without a certificate has ended: %s", describe_error(error))
        finally:
            self._strangers.remove_connection(visit)
            if secure is not None and not secure.settled.is_set():
                abort(secure.transport)
            # A cancelled task keeps this frame, and the frame refers to the task. The TLS state
            # must not wait in that cycle for the garbage collector.
            secure = None

    async def _wait_for_turn(
        self, connection: socket.socket, visit: UnauthenticatedConnection
    ) -> None:
        try:
            await wait_fd_ready(connection.fileno())
            self._strangers.queue_handshake(visit)
            await visit.has_turn.wait()
            if not tls_accept.is_client_connected(connection):
                raise ConnectionResetError("the caller has disconnected")
        except BaseException:
            connection.close()
            raise

    def _protocol(self, visit: UnauthenticatedConnection, peer: ssl.SSLObject) -> asyncio.Protocol:
        """Return the protocol that serves a connection after its handshake."""
        server, loop = self._runner.server, asyncio.get_running_loop()
        assert server is not None, "handshakes end before the runner does"
        role = self._role_of(peer)
        if not role:
            return _UnauthenticatedHandler(
                server, partial(self._strangers.remove_connection, visit)
            )
        self._strangers.remove_connection(visit)
        limits = _OF_MANAGERS if role == MANAGER else {}
        return web.RequestHandler(server, loop=loop, **_QUIET, **limits)


def mark_authenticated(request: web.Request) -> None:
    """Let a stranger that has shown a valid join token wait for its answer, however many come."""
    if isinstance(request.protocol, _UnauthenticatedHandler):
        request.protocol.leave()


class _UnauthenticatedHandler(web.RequestHandler):
    """The HTTP connection of a stranger. After `leave`, it no longer counts against the limits."""

    __slots__ = ("leave",)

    def __init__(self, server: web.Server, leave: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, logger=log, auto_decompress=False, **_QUIET)
        self.leave = leave


class _Tls(TlsServerProtocol):
    """Decodes at most `UNAUTHENTICATED_BYTES_MAX` bytes, unless the caller turns out to be a node.

    The event loop's own TLS cannot do that: it keeps up to 256 KB for each connection, twice.
    """

    NO_TLS = b""

    def __init__(
        self, context: ssl.SSLContext, make: Callable[[ssl.SSLObject], asyncio.Protocol]
    ) -> None:
        super().__init__(context, lambda: self._settle(make(self._stream.ssl_object)))
        self._bytes_left = UNAUTHENTICATED_BYTES_MAX
        self.transport: asyncio.Transport | None = None
        self.settled = asyncio.Event()  # set when the caller is a node, or has disconnected

    def _settle(self, protocol: asyncio.Protocol) -> asyncio.Protocol:
        if not isinstance(protocol, _UnauthenticatedHandler):
            self.settled.set()
        return protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if not self.settled.is_set():
            # The end of a node's handshake can arrive together with a large request.
            allowed, data = data[: self._bytes_left], data[self._bytes_left :]
            self._bytes_left -= len(allowed)
            super().data_received(allowed)
        if data and self.settled.is_set():
            super().data_received(data)
        elif data:
            log.info(
                "a caller without a certificate sent more than %d bytes", UNAUTHENTICATED_BYTES_MAX
            )
            abort(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.settled.set()
        super().connection_lost(exc)
        del self._make  # refers to this object, whose TLS state would otherwise stay until a GC
