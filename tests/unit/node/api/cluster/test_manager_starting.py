"""Checks that a manager does not answer "not found" before it has read its Raft log."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from common.errors import NotFound
from node.api import app as api
from node.api.cluster.leader_routing import route_to_leader
from node.api.networks import NetworkRoutes


def client(state: str, between: bool) -> "TestClient[web.Request, web.Application]":
    error = "the log is damaged" if state == "error" else ""
    swarm = SimpleNamespace(
        state=state,
        is_manager_starting_or_stopping=between,
        member=None,
        error=error,
        paused_manager=None,
    )

    async def remove(ref: str) -> None:
        raise NotFound(ref)

    networks = SimpleNamespace(list=list, remove=remove, overlays=list)
    daemon = cast(Any, SimpleNamespace(manager=None, swarm=swarm, networks=networks))
    routes = NetworkRoutes(daemon)
    app = web.Application(middlewares=[api._errors(())])
    app.router.add_get("/networks/{id}", routes.inspect)
    app.router.add_delete("/networks/{id}", routes.remove)
    app.router.add_get("/nodes", route_to_leader(daemon, routes.inspect))
    return TestClient(TestServer(app))


@pytest.mark.parametrize(
    ("state", "between", "network", "words"),
    [
        ("active", True, 503, "this manager is starting"),
        ("locked", False, 503, "Swarm is encrypted"),
        ("active", False, 404, "network app not found"),
        ("inactive", False, 404, "network app not found"),
        ("error", False, 404, "network app not found"),
    ],
)
async def test_the_error_says_why_this_node_has_no_running_manager(
    state: str, between: bool, network: int, words: str
) -> None:
    async with client(state, between) as asked:
        for answer in (await asked.get("/networks/app"), await asked.delete("/networks/app")):
            assert answer.status == network
            assert words in (await answer.json())["message"]
        answer = await asked.get("/nodes")
        assert answer.status == 503
        said = (await answer.json())["message"]
        assert said.startswith(words if network == 503 else "This node is not a swarm manager")
        assert said.endswith(": the log is damaged") is (state == "error")


async def test_cluster_requests_wait_for_a_manager_that_is_starting() -> None:
    async def serve(request: web.Request) -> web.StreamResponse:
        return web.Response(text="served")

    async def wait_manager() -> None:
        await asyncio.sleep(1)
        daemon.manager = SimpleNamespace(is_leader=True)

    member = SimpleNamespace(wait_manager=wait_manager)
    swarm = SimpleNamespace(
        state="active", is_manager_starting_or_stopping=True, member=member, paused_manager=None
    )
    daemon = cast(Any, SimpleNamespace(manager=None, swarm=swarm))
    answer = await route_to_leader(daemon, serve)(cast(Any, None))
    assert cast(web.Response, answer).text == "served"
