"""Serves this node's image layers to the other nodes of the cluster, and reads theirs.

A node may read a layer if it knows the layer's digest. Nodes learn digests only from the registry,
which checks the credentials of the node's own task (docs/design/images.md).
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Protocol

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler

from common.crypto.tls import (
    ROLES,
    Identity,
    outdated_fingerprint,
    peer_identity,
    require,
    start_of,
)
from common.docker.image_reference import is_digest
from common.errors import Forbidden, NotFound, ShoalError, Unavailable
from common.protocol import manager_notice, usage_history
from common.protocol.dispatcher import Revoked
from common.protocol.layer_peers import ImagePeer
from common.wire import rpc
from common.wire.transports import abort
from node.listeners.cluster_server import ClusterServer
from node.membership.addresses import copied_machine
from node.membership.addresses.asked_addresses import bind_in_thread
from node.membership.credentials import revoked_certificates
from node.membership.serving import volume_route
from node.membership.serving.notice_route import NoticeRoute
from node.membership.serving.usage_route import UsageRoute
from node.membership.serving.volume_route import VolumeRoute

log = logging.getLogger(__name__)

# Highest number of simultaneous readers; further nodes are refused, and use the registry.
READERS_MAX = 48
CLOSE_S = 0.2  # when the server stops, how long it waits for open requests
IDLE_S = 30.0  # a transfer is cancelled if no byte moves for this long
_DIGITS = 15  # the longest offset that is accepted, in digits
PATH = "/layers/{digest}"
# Beginnings of the paths that the listener of a worker answers
_FOR_NODES = (copied_machine.PATH, "/layers/", "/volumes/")
_FOR_MANAGERS = (manager_notice.PATH, usage_history.PATH)


class Read(Protocol):
    """The type of `worker.images.registry.layer_server.Offers.read`."""

    def __call__(self, digest: str, offset: int, *, whole: bool) -> AsyncGenerator[bytes, None]: ...


class LayerRoute:
    """Answers the requests of other nodes for layers of this node.

    The cluster listener has already checked the caller's certificate.
    """

    def __init__(self, read: Read) -> None:
        self._read = read
        self._readers = 0

    async def get(self, request: web.Request) -> web.StreamResponse:
        digest, offset = request.match_info["digest"], request.query.get("offset", "0")
        if not is_digest(digest) or not offset.isdecimal() or len(offset) > _DIGITS:
            raise NotFound("no such layer")
        if self._readers >= READERS_MAX:
            raise Unavailable(f"{READERS_MAX} nodes are reading layers here; use the registry")
        self._readers += 1
        try:
            chunks = self._read(digest, int(offset), whole="whole" in request.query)
            async with contextlib.aclosing(chunks):
                return await self._send(request, chunks, f"bytes {offset}-")
        finally:
            self._readers -= 1

    async def _send(
        self, request: web.Request, chunks: AsyncIterator[bytes], place: str
    ) -> web.StreamResponse:
        first = await anext(chunks, b"")
        response = web.StreamResponse(status=206, headers={"Content-Range": place})
        await response.prepare(request)
        try:
            await _write(response, first)
            async for chunk in chunks:
                await _write(response, chunk)
        # The status was sent already, so only a broken connection can show the error.
        except (ShoalError, TimeoutError) as error:
            abort(request.transport)
            raise ConnectionResetError(str(error)) from error
        await response.write_eof()
        return response


async def _write(response: web.StreamResponse, chunk: bytes) -> None:
    """Send `chunk`. Raises TimeoutError if the caller does not take it within `IDLE_S` seconds."""
    async with asyncio.timeout(IDLE_S):
        await response.write(chunk)


@contextlib.asynccontextmanager
async def ask(
    client: rpc.Client, node: ImagePeer, digest: str, offset: int, whole: bool
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Request a layer from another node, and yield the response. The caller has to read its body.

    The body begins at byte `offset` of the layer. With `whole`, the other node refuses if it does
    not have the complete layer. Raises ShoalError.
    """
    path = f"/layers/{digest}?offset={offset}{'&whole=1' if whole else ''}"
    async with client.download(node.address, path, host=node.node_id, idle_s=IDLE_S) as answer:
        yield answer


class _Callers:
    """Checks the certificates of those who call a worker."""

    def __init__(self, cluster_id: str, revoked: Callable[[], Revoked]) -> None:
        self._cluster_id = cluster_id
        self._revoked = revoked

    def _node_at(self, connection: ssl.SSLObject | None, *, as_manager: bool = False) -> Identity:
        """Return the node at the other end of `connection`. Raises Forbidden."""
        identity = require(peer_identity(connection), self._cluster_id, *ROLES)
        assert connection is not None
        if outdated_fingerprint(connection):
            raise Forbidden("the certificate of this call has expired, or is not valid yet")
        start = start_of(connection)
        revoked_certificates.check(self._revoked(), identity, start, as_manager=as_manager)
        return identity

    def role_of(self, connection: ssl.SSLObject) -> str:
        try:
            return self._node_at(connection).role
        except Forbidden:
            return ""

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if not request.path.startswith(_FOR_NODES + _FOR_MANAGERS):
                raise Unavailable(
                    "this node is not a manager; use the address of a manager of the cluster"
                )
            as_manager = not request.path.startswith(_FOR_NODES)
            self._node_at(request.get_extra_info("ssl_object"), as_manager=as_manager)
            return await handler(request)
        except ShoalError as error:
            return web.json_response({"message": str(error)}, status=error.http_status)


@contextlib.asynccontextmanager
async def serving(
    route: LayerRoute,
    cluster_id: str,
    bind: Callable[[], socket.socket],
    context: ssl.SSLContext,
    volumes: VolumeRoute | None = None,
    notices: NoticeRoute | None = None,
    usage: UsageRoute | None = None,
    revoked: Callable[[], Revoked] = Revoked,
    copies: copied_machine.Copies | None = None,
) -> AsyncIterator[ClusterServer]:
    """Run the cluster listener of a worker. Managers run `cluster_listener.Listener` instead.

    The listener serves the node's layers, volumes and resource usage. It also receives the
    managers' addresses in a `ManagerNotice`. If the port is in use, the server is yielded without
    a socket.
    """
    callers = _Callers(cluster_id, revoked)
    app = web.Application(middlewares=[callers.guard])
    app.add_routes([web.get(PATH, route.get)])
    if volumes is not None:
        app.add_routes([web.get(volume_route.PATH, volumes.get)])
    if notices is not None:
        app.add_routes([web.post(manager_notice.PATH, notices.post)])
    if usage is not None:
        app.add_routes([web.get(usage_history.PATH, usage.get)])
    if copies is not None:
        app.add_routes([web.post(copied_machine.PATH, copies.post)])
    server = ClusterServer(app, callers.role_of, CLOSE_S)
    try:
        await server.start(None, context)
        with contextlib.suppress(ShoalError):  # the caller tries again, and reports the reason
            server.accept(await bind_in_thread(bind))
        yield server
    finally:
        await server.close()
