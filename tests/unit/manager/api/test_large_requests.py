"""Tests that large stacks and lists are worked on apart from the event loop."""

import asyncio
import threading
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request

from common.errors import Conflict, NotLeader
from common.model.node import Node
from common.model.service import Service
from manager.api import list_filters, services
from node.api.cluster.nodes import NodeRoutes
from node.api.cluster.secrets import secret_routes
from node.api.cluster.services import ServiceRoutes
from node.api.cluster.tasks import TaskRoutes
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.stack_specs import shop, web

pytestmark = pytest.mark.real_time

LARGE = shop(*(web(f"s_web{number}") for number in range(150)))


def note_threads(monkeypatch, module, name: str) -> set[threading.Thread]:
    threads, original = set(), getattr(module, name)

    def noting(*args):
        threads.add(threading.current_thread())
        return original(*args)

    monkeypatch.setattr(module, name, noting)
    return threads


async def test_a_large_stack_is_deployed_and_removed_apart(world: World, monkeypatch) -> None:
    created = note_threads(monkeypatch, services, "store_new_service")
    removed = note_threads(monkeypatch, services, "mark_service_removed")
    await world.api.stacks.deploy(LARGE)
    assert world.store.view().count(Service) == 150
    assert len(await world.api.stacks.remove("s")) == 152
    assert created
    assert removed
    assert threading.current_thread() not in created | removed


async def test_a_large_stack_with_an_error_changes_nothing(world: World) -> None:
    await world.put(build.service("s_web149"))
    with pytest.raises(Conflict, match="s_web149 exists"):
        await world.api.stacks.deploy(LARGE)
    await world.put(build.service("next"))
    assert world.store.view().count(Service) == 2


@pytest.mark.parametrize("keeps_leading", [True, False])
async def test_writes_before_and_during_a_long_one_keep_their_order(
    world: World, keeps_leading: bool
) -> None:
    loop, began, may_end = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def count_and_add(tx, name):
        tx.put(build.node(name))
        return tx.count(Node)

    def long(tx):
        loop.call_soon_threadsafe(began.set)
        may_end.wait()
        return count_and_add(tx, "long")

    store = world.store
    writes = [
        loop.create_task(store.update(lambda tx: count_and_add(tx, "before"))),
        loop.create_task(store.update_in_thread(long)),
        loop.create_task(store.update(lambda tx: count_and_add(tx, "during"))),
    ]
    await began.wait()
    seen = store.view().count(Node)
    if not keeps_leading:
        store.become_follower()
    may_end.set()
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert seen == 1
    if keeps_leading:
        assert (results, store.view().count(Node)) == ([1, 2, 3], 3)
    else:
        assert [type(result) for result in results] == [int, NotLeader, NotLeader]
        assert store.view().count(Node) == 1


@pytest.mark.parametrize("kind", ["nodes", "services", "tasks", "secrets"])
async def test_long_filters_are_applied_apart(world: World, monkeypatch, kind: str) -> None:
    await world.api.stacks.deploy(shop(web()))
    await world.put(build.node("n1"), build.task(world.api.services.get("s_web")))
    daemon = SimpleNamespace(manager=world)
    routes = {
        "nodes": NodeRoutes(daemon),
        "services": ServiceRoutes(daemon),
        "tasks": TaskRoutes(daemon),
        "secrets": secret_routes(daemon),
    }[kind]
    index = next(r.handler for r in routes.routes() if (r.method, r.path) == ("GET", f"/{kind}"))
    (only,) = msgspec.json.decode((await index(make_mocked_request("GET", f"/{kind}"))).body)
    threads = note_threads(monkeypatch, list_filters, "_passes")
    filters = msgspec.json.encode({"id": ["none"] * 6000 + [only["ID"]]}).decode()
    answer = await index(make_mocked_request("GET", f"/{kind}?filters={filters}"))
    assert len(msgspec.json.decode(answer.body)) == 1
    assert threads
    assert threading.current_thread() not in threads
