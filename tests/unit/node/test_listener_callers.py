"""Tests which certificates the cluster's listener accepts."""

import contextlib
import datetime as dt
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web

from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, WORKER, Credentials, Identity
from common.errors import Forbidden, NodeRemoved, ShoalError
from common.protocol.dispatcher import Revoked
from common.wire import rpc
from common.wire.message_stream import Stream
from manager.ca import certificates
from manager.ca.authority import removed
from node.membership.serving.callers import Guard
from node.membership.serving.cluster_listener import Listener
from node.membership.serving.layer_route import LayerRoute

pytestmark = pytest.mark.real_time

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
            check=self._check,
            check_manager=self._check_manager,
            check_not_demoted=self._check_manager,
            is_join_token="right".__eq__,
            renew=self._renew,
            confirm=self._confirm,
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
            raise removed(identity.node_id)

    async def serve_agent(self, node_id: str, stream: Stream) -> None:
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


def make_listener(role: str, client: rpc.Client, manager: Any = None) -> Listener:
    services = Mock(root=lambda: ROOT[0], api=_api, layers=LayerRoute(Mock()))
    return Listener(role, Guard(CLUSTER, Revoked, lambda: manager), client, services)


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


@pytest.mark.parametrize(
    ("own", "refusal"),
    [
        pytest.param(None, Forbidden, id="no certificate"),
        pytest.param(credentials("n1", WORKER, "d" * 25), Forbidden, id="another cluster's"),
        pytest.param(
            credentials("n1", WORKER, issued=NOW - dt.timedelta(days=91)), Forbidden, id="expired"
        ),
        pytest.param(
            credentials("n1", WORKER, issued=NOW + dt.timedelta(days=1)), Forbidden, id="too early"
        ),
        pytest.param(credentials("removed", WORKER), NodeRemoved, id="a removed node's"),
    ],
)
async def test_agents_without_a_valid_certificate_get_no_session(
    own: Credentials | None, refusal: type[ShoalError]
) -> None:
    """Heartbeats, assignments and statuses all need a session."""
    async with listening() as (address, managers):
        caller = rpc.Client(tls.client_context(ROOT[0], own))
        try:
            with pytest.raises(ShoalError) as refused:
                await caller.stream(address, "/session")
        finally:
            await caller.close()
        assert type(refused.value) is refusal
        assert managers.served == []


async def test_a_session_belongs_to_the_node_in_the_certificate() -> None:
    async with listening() as (address, managers):
        caller = rpc.Client(tls.client_context(ROOT[0], credentials("n1", WORKER)))
        stream = await caller.stream(address, "/session")
        assert await stream.receive() == b"welcome"
        await stream.close()
        await caller.close()
        assert managers.served == ["n1"]


@pytest.mark.parametrize(
    ("own", "status"),
    [
        pytest.param(None, 403, id="no certificate"),
        pytest.param(credentials("n1", WORKER, "d" * 25), 403, id="another cluster's"),
        pytest.param(
            credentials("n1", WORKER, issued=NOW - dt.timedelta(days=91)), 403, id="expired"
        ),
        pytest.param(credentials("n1", WORKER), 404, id="a node's"),
    ],
)
async def test_only_nodes_of_the_cluster_can_request_image_layers(
    own: Credentials | None, status: int
) -> None:
    async with worker_listening() as (address, _):
        caller = rpc.Client(tls.client_context(ROOT[0], own))
        with pytest.raises(ShoalError) as refused:
            await caller.call(address, "GET", "/layers/no-digest", host="server")
        assert refused.value.http_status == status
        await caller.close()


async def ask(address: str, as_node: str, method: str, path: str, **headers: str) -> str:
    """Return the answer for a node with a manager's certificate, or the error."""
    caller = rpc.Client(tls.client_context(ROOT[0], credentials(as_node, MANAGER)))
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        answer = await caller.call(address, method, path, {"request": ""}, headers=named)
        return answer.decode()
    except ShoalError as error:
        return f"{error.http_status} {error}"
    finally:
        await caller.close()


async def test_managers_can_forward_large_requests() -> None:
    """A secret or a stack is larger than the limit for unknown clients."""
    async with listening() as (address, _):
        caller = rpc.Client(tls.client_context(ROOT[0], credentials("m1", MANAGER)))
        answer = await caller.call(address, "POST", "/forward/size", "x" * 900_000)
        assert answer == b"900002"
        with pytest.raises(ShoalError, match="413"):
            await caller.call(address, "POST", "/ca/renew", "x" * 100_000)
        await caller.close()


async def test_a_demoted_manager_with_its_old_certificate_is_refused() -> None:
    """Managers that do not lead refuse it, too."""
    other = {"X_Shoal_Identity": "another manager"}
    async with listening() as (address, managers):
        assert await ask(address, "m1", "GET", "/forward/info") == "all of it"
        assert "certificate" in await ask(address, "m1", "POST", "/ca/renew", **other)
        assert managers.served == ["another"]
        no_more = "403 node demoted is no manager any more"
        assert await ask(address, "demoted", "GET", "/forward/info") == no_more
        assert await ask(address, "demoted", "POST", "/ca/renew", **other) == no_more
        managers.is_leader = False
        for node in ("m1", "demoted"):  # this follower has not heard of the demotion
            assert "503" in await ask(address, node, "GET", "/forward/info")
            assert "503" in await ask(address, node, "POST", "/ca/renew", **other)
        assert managers.served == ["another"]
