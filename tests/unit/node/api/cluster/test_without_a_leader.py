"""Tests where a node sends cluster requests while managers start and stop."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import ClientResponse, web
from aiohttp.test_utils import TestClient, TestServer

from common.errors import NoLeader, NotFound, NotLeader, Unavailable
from node.api import app as api
from node.api.cluster.events import relay_cluster_events
from node.api.cluster.leader_routing import route_to_leader
from node.api.networks import NetworkRoutes
from node.listeners.leader_proxy import FORWARDED_HEADER
from tests.support.fakes.memory_proposer import LoopClock
from worker.engine.events import EventBus


class FakeManager:
    """Plays `manager.manager.Manager` for requests that are forwarded."""

    def __init__(self) -> None:
        self.is_leader = False
        self.leader_address = ""
        self.patience = 0.05
        # for each request to confirm the leadership: whether it succeeds
        self.barriers: list[bool] = []
        self.raft = SimpleNamespace(status=SimpleNamespace(applied=7), leader_silence_s=12.34)

    def leader_timeout_s(self, most_s: float) -> float:
        return min(self.patience, most_s)

    async def wait_leader(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_leader and not self.leader_address:  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
        except TimeoutError:
            raise NoLeader from None

    async def catch_up(self) -> None:
        confirmed = self.barriers.pop(0) if self.barriers else True
        if not confirmed:
            self.is_leader = False
            raise NotLeader("leadership was lost while reading")


class ForwardingApp:
    """A web application with one route that reads and one that writes."""

    def __init__(self) -> None:
        self.manager = FakeManager()
        self.forwarded = 0
        self.served = 0
        self.leader_answers = True
        self.finds_object = True

    async def forward(self, request: web.Request, wait_s: float = 1.0) -> web.Response:
        self.forwarded += 1
        if not self.leader_answers:
            raise Unavailable("the leader does not answer")
        return web.Response(text="from the leader")

    async def serve(self, request: web.Request) -> web.Response:
        self.served += 1
        if not self.finds_object:
            raise NotFound("service web not found")
        return web.Response(text="from here")

    def elect(self) -> None:
        self.manager.leader_address = "other:1"

    def client(self) -> "TestClient[web.Request, web.Application]":
        daemon = cast(Any, SimpleNamespace(manager=self.manager, forward=self.forward))
        app = web.Application(middlewares=[api._errors(())])
        app.router.add_get("/", route_to_leader(daemon, self.serve, stale=True))
        app.router.add_post("/", route_to_leader(daemon, self.serve))
        return TestClient(TestServer(app))


@pytest.fixture
def forwarding_app() -> ForwardingApp:
    return ForwardingApp()


async def test_without_a_leader_reads_are_marked_as_stale_and_writes_refused(
    forwarding_app: ForwardingApp,
) -> None:
    async with forwarding_app.client() as client:
        answer = await client.get("/")
        assert (answer.status, await answer.text()) == (200, "from here")
        assert answer.headers["Shoal-Stale"] == "index=7, seconds=12.3"
        answer = await client.post("/")
        assert answer.status == 503
        assert "The swarm does not have a leader." in (await answer.json())["message"]
        assert forwarding_app.served == 1


async def test_the_leader_confirms_its_leadership_before_an_answer(
    forwarding_app: ForwardingApp,
) -> None:
    forwarding_app.manager.is_leader = True
    forwarding_app.manager.barriers = [False]
    async with forwarding_app.client() as client:
        answer = await client.get("/")
        assert "Shoal-Stale" in answer.headers
        forwarding_app.manager.is_leader = True
        answer = await client.get("/")
        assert "Shoal-Stale" not in answer.headers
        assert forwarding_app.manager.barriers == []


async def test_followers_answer_reads_if_the_leader_does_not_answer(
    forwarding_app: ForwardingApp,
) -> None:
    forwarding_app.manager.leader_address = "other:1"
    async with forwarding_app.client() as client:
        assert await (await client.get("/")).text() == "from the leader"
        assert await (await client.post("/")).text() == "from the leader"
        forwarding_app.leader_answers = False
        answer = await client.get("/")
        assert await answer.text() == "from here"
        assert "Shoal-Stale" in answer.headers
        assert (await client.post("/")).status == 503


async def test_a_forwarded_request_is_not_forwarded_again(forwarding_app: ForwardingApp) -> None:
    """The refusal says that nothing was done, so the first manager can try again."""
    for leader in ("", "other:1"):
        forwarding_app.manager.leader_address = leader
        async with forwarding_app.client() as client:
            for answer in (
                await client.get("/", headers={FORWARDED_HEADER: "1"}),
                await client.post("/", headers={FORWARDED_HEADER: "1"}),
            ):
                assert answer.status == 503
                assert "Shoal-Stale" not in answer.headers
            assert forwarding_app.forwarded == forwarding_app.served == 0
    assert answer.headers["Shoal-Not-Leader"] == "1"


async def test_requests_wait_until_a_leader_is_elected(forwarding_app: ForwardingApp) -> None:
    forwarding_app.manager.patience = 5.0
    async with forwarding_app.client() as client:
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(_get(client))
            asyncio.get_running_loop().call_later(0.02, forwarding_app.elect)
        assert await reading.result().text() == "from the leader"


async def test_reads_are_refused_until_the_manager_has_read_its_raft_log(
    forwarding_app: ForwardingApp,
) -> None:
    """An object that is not found may exist."""
    forwarding_app.manager.raft.status.applied = 0
    forwarding_app.finds_object = False
    async with forwarding_app.client() as client:
        assert (await client.get("/")).status == 503


async def _get(client: "TestClient[web.Request, web.Application]") -> ClientResponse:
    return await client.get("/")


async def test_a_manager_without_data_knows_only_the_networks_of_its_node() -> None:
    """So docker compose works during an outage of the cluster."""
    manager = FakeManager()
    manager.raft.status.applied = 0
    row = {"Id": "1", "Name": "lan", "Scope": "local", "Driver": "bridge"}
    nothing = SimpleNamespace(list=lambda _: [], ingress=lambda: None, get=_not_found)
    daemon = SimpleNamespace(
        manager=manager,
        networks=SimpleNamespace(list=lambda: [row]),
        swarm=SimpleNamespace(member=manager),
    )
    vars(manager)["api"] = SimpleNamespace(networks=nothing)
    routes = NetworkRoutes(cast(Any, daemon))
    app = web.Application(middlewares=[api._errors(())])
    app.router.add_get("/networks", routes.list_networks)
    app.router.add_get("/networks/{id}", routes.inspect)
    async with TestClient(TestServer(app)) as client:
        answer = await client.get("/networks")
        assert [each["Name"] for each in await answer.json()] == ["lan"]
        assert answer.headers["Shoal-Stale"].startswith("index=0")
        assert (await client.get("/networks/db")).status == 404


async def test_without_a_leader_the_events_of_the_cluster_take_no_cpu_time() -> None:
    manager = FakeManager()
    manager.patience = 0.0
    tries = 0

    def leader_timeout_s(most_s: float) -> float:
        nonlocal tries
        tries += 1
        return 0.0

    vars(manager)["leader_timeout_s"] = leader_timeout_s
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.1):
            await relay_cluster_events(cast(Any, manager), EventBus(LoopClock()))
    assert 0 < tries < 5


def _not_found(ref: str) -> None:
    raise NotFound(ref)


STACK = '{"label": ["com.docker.stack.namespace=shop"]'


@pytest.mark.parametrize(
    ("method", "path", "forwarded", "without_leader"),
    [
        ("DELETE", "/networks/db", [{}], 503),
        ("GET", "/networks/db", [{"scope": "swarm"}], 404),
        (
            "GET",
            f"/networks?filters={STACK}}}",
            [{"filters": STACK + ', "scope": ["swarm"]}'}],
            200,
        ),
        ("GET", "/networks", [], 200),
    ],
)
async def test_a_manager_with_a_full_disk_asks_the_leader_about_networks(
    method: str, path: str, forwarded: list[dict[str, str]], without_leader: int
) -> None:
    queries, has_leader = [], True

    async def forward(request: web.Request, wait_s: float) -> web.Response:
        if not has_leader:
            raise NoLeader
        queries.append(dict(request.query))
        return web.Response()

    paused = SimpleNamespace(warning="the disk is full")
    swarm = SimpleNamespace(
        state="active", member=None, error="", managers=(), paused_manager=paused
    )
    swarm.is_manager_starting_or_stopping = False
    networks = SimpleNamespace(list=list, overlays=list, remove=_not_found)
    daemon: Any = SimpleNamespace(
        manager=None, swarm=swarm, networks=networks, forward=forward, disk_warnings=()
    )
    app = web.Application(middlewares=[api._errors(())])
    for route in NetworkRoutes(daemon).routes():
        app.router.add_route(route.method, route.path, route.handler)
    async with TestClient(TestServer(app)) as client:
        assert (await client.request(method, path)).status == 200
        assert queries == forwarded
        has_leader = False
        assert (await client.request(method, path)).status == without_leader
