"""Checks which nodes the leader admits, and the state of nodes that it refuses."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.node import EngineDescription, Node, NodeDescription, NodeState, VolumeInventory
from common.protocol.dispatcher import Hello, Refused, Welcome
from common.release_versions import FLOOR, next_release
from common.version import VERSION
from lab.release import LAST
from manager.allocator.allocator import Allocator
from manager.control import loop as control
from manager.dispatcher.liveness.liveness import Liveness
from manager.dispatcher.node_admission import NodeAdmission
from manager.dispatcher.node_registry import NodeRegistry
from manager.dispatcher.requests.pending import PendingRequests
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.dispatcher.volume_reports import VolumeReports
from manager.scheduler.resource_reports import ResourceReports
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

HELLO = Hello(description=NodeDescription(hostname="m1"), address="")


def _admission(store: Store) -> NodeAdmission:
    return NodeAdmission(
        resources=ResourceReports(),
        volume_reports=VolumeReports(
            store, VolumeRequests(IdGenerator(random.Random(1)), PendingRequests(lambda *_: False))
        ),
        store=store,
        ids=IdGenerator(random.Random(1)),
        heard=lambda _: None,
        nodes=NodeRegistry(store, LoopClock(), Liveness(1.0)),
        now=LoopClock().now,
    )


async def test_a_new_node_gets_a_subnet_and_then_tasks() -> None:
    store = memory_store()
    await store.update(lambda tx: [tx.put(each) for each in (build.cluster(), Node(id="new"))])
    async with asyncio.TaskGroup() as group:
        allocating = group.create_task(control.run(Allocator(), store, LoopClock()))
        answer = await _admission(store).admit("new", HELLO)
        allocating.cancel()
    assert isinstance(answer, Welcome)
    assert answer.node_index == 1
    node = store.view().get(Node, "new")
    assert node is not None
    assert node.status.state is NodeState.READY


def _hello_of(release: str) -> Hello:
    engine = EngineDescription(engine_version=release)
    return replace(HELLO, description=replace(HELLO.description, engine=engine))


@pytest.mark.parametrize(
    ("release", "to_install"),
    [("0.3.0", VERSION), (next_release(next_release(VERSION)), next_release(VERSION))],
)
async def test_a_distant_release_is_refused_until_the_node_has_another(release, to_install) -> None:
    store = memory_store()
    known = Node(id="known", index=1, volumes=VolumeInventory(plain=("data",)))
    await store.update(lambda tx: [tx.put(each) for each in (build.cluster(), known)])
    admission = _admission(store)
    answer = await admission.admit("known", _hello_of(release))
    assert isinstance(answer, Refused)
    assert not answer.removed  # the node would remove its containers
    assert f"install release {to_install} on it" in answer.reason
    refused = store.view().get(Node, "known")
    assert refused.status == replace(known.status, message=answer.reason)
    assert refused.description.engine.engine_version == release
    assert refused.volumes == known.volumes

    assert isinstance(await admission.admit("known", _hello_of(FLOOR)), Welcome)
    assert store.view().get(Node, "known").status.message == ""


@pytest.mark.parametrize(
    ("release", "named"),
    [
        (FLOOR, next_release(FLOOR)),
        (LAST, VERSION),
        (VERSION, VERSION),
        (next_release(VERSION), VERSION),
        ("", VERSION),
    ],
)
async def test_the_welcome_names_a_release_that_the_agent_accepts(release, named) -> None:
    store = memory_store()
    known = Node(id="known", index=1)
    await store.update(lambda tx: [tx.put(each) for each in (build.cluster(), known)])
    assert (await _admission(store).admit("known", _hello_of(release))).release == named


async def test_a_node_without_a_subnet_gets_no_tasks() -> None:
    """The node has no session, so the scheduler must never see it as ready."""
    store = memory_store()
    nodes = Node(id="full"), Node(id="known", index=1)
    await store.update(lambda tx: [tx.put(each) for each in (build.cluster(), *nodes)])
    admission = _admission(store)
    with store.watch() as watcher:
        for _ in range(2):
            answer = await admission.admit("full", HELLO)
            assert isinstance(answer, Refused)
        seen = [event.object for event in watcher.take_events()]
    assert seen
    assert not [each for each in seen if each.status.state is NodeState.READY]
    refused = store.view().get(Node, "full")
    assert refused is not None
    assert refused.status.state is NodeState.DOWN
    assert refused.status.message == answer.reason
    assert isinstance(await admission.admit("known", HELLO), Welcome)
