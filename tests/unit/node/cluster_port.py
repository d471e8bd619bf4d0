"""Starts the listeners of managers and workers, and issues certificates to their callers."""

import contextlib
import datetime as dt
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from aiohttp import web

from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, WORKER, Credentials, Identity
from common.errors import Forbidden
from common.protocol.dispatcher import RevokedNodes
from common.wire import rpc
from common.wire.message_stream import Stream
from manager.ca import certificates
from manager.ca.authority import node_removed_error
from node.membership.peer_api.authorization import CallerAuthorizer
from node.membership.peer_api.cluster_listener import ClusterListener
from node.membership.peer_api.layer_transfer import LayerDownloadHandler

CLUSTER = "c" * 25
NOW = dt.datetime.now(dt.UTC)
ROOT = certificates.new_root(CLUSTER, NOW)


def credentials(
    node_id: str, role: str, cluster: str = CLUSTER, issued: dt.datetime = NOW
) -> Credentials:
    key, request = new_csr()
    certificate = certificates.sign(*ROOT, request, Identity(node_id, role, cluster), issued)
    return Credentials(root=ROOT[0], certificate=certificate, key=key)


class Managers:
    """Plays the managers. They know one removed node, and one worker that was a manager."""

    is_leader = True

    def __init__(self) -> None:
        self.served: list[str] = []
        self.authority = SimpleNamespace(
            check_not_removed=self._check,
            check_is_manager=self._check_manager,
            check_not_demoted=self._check_manager,
            is_valid_join_token="right".__eq__,
            renew=self._renew,
            record_certificate_use=self._confirm,
        )

    async def wait_leader(self, timeout_s: float) -> None:
        """Return at once, as if the leader was known."""

    def _check_manager(self, identity: Identity) -> None:
        if identity.node_id == "demoted":
            raise Forbidden("node demoted is no manager any more")

    async def _renew(self, identity: Identity, *_: object, **__: object) -> str:
        self.served.append(identity.node_id)
        return "a certificate"

    async def _confirm(self, identity: Identity, held: str) -> None:
        """Do nothing: the tests renew no expired certificate."""

    def _check(self, identity: Identity) -> None:
        if identity.node_id == "removed":
            raise node_removed_error(identity.node_id)

    async def serve_agent(self, node_id: str, stream: Stream, source: str) -> None:
        self.served.append(node_id)
        await stream.send(b"welcome")


def _api() -> web.Application:
    async def info(request: web.Request) -> web.Response:
        return web.Response(text="all of it")

    async def size(request: web.Request) -> web.Response:
        return web.Response(text=str(len(await request.read())))

    app = web.Application()
    app.router.add_get("/info", info)
    app.router.add_post("/size", size)
    return app


def make_listener(role: str, client: rpc.Client, manager: Any = None) -> ClusterListener:
    services = Mock(root=lambda: ROOT[0], api=_api, layers=LayerDownloadHandler(Mock()))
    return ClusterListener(
        role, CallerAuthorizer(CLUSTER, RevokedNodes, lambda: manager), client, services
    )


@contextlib.asynccontextmanager
async def listening(role: str = MANAGER) -> AsyncIterator[tuple[str, Managers]]:
    client, managers = rpc.Client(tls.client_context(ROOT[0])), Managers()
    listener = make_listener(role, client, managers if role == MANAGER else None)
    bound = socket.create_server(("127.0.0.1", 0))
    await listener.server.start(bound, tls.server_context(credentials("server", role)))
    try:
        yield f"127.0.0.1:{bound.getsockname()[1]}", managers
    finally:
        await listener.close()
        await client.close()


def worker_listening() -> contextlib.AbstractAsyncContextManager[tuple[str, Managers]]:
    return listening(WORKER)
