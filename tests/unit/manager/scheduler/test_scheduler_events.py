"""Checks that the scheduler's records stay equal to those that a new leader would build.

The scheduler skips events that do not change these records, and events of its own writes.
"""

import random
from collections import Counter
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.base import Object
from common.model.mounts import Mount
from common.model.node import Node, NodeState
from common.model.task import ContainerSpec, Task, TaskState
from manager import leader_loops
from manager.control.chunked_iteration import exhaust_iterator
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.scheduler import Scheduler
from manager.scheduler.stack_rules import StackRules
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.simulation.loops import Loops

S = TaskState
STEPS = 100


def swarm_scheduler() -> Scheduler:
    return Scheduler(stacks=StackRules())


def records_of(nodes: NodeSet) -> dict[str, tuple[object, ...]]:
    return {
        info.id: (
            len(info.tasks),
            info.active,
            info.active_of,
            info.memory_bytes,
            info.load,
            info.ports,
        )
        for info in nodes.all()
    }


@pytest.mark.parametrize("seed", range(3))
async def test_the_schedulers_records_always_equal_those_of_a_new_leader(seed: int) -> None:
    """Other loops may change a task while it is being assigned."""
    rng, store, scheduler = random.Random(seed), memory_store(), swarm_scheduler()
    loops = Loops(store, scheduler)
    web = build.service("web", memory=build.GIB)

    def change(tx: Tx) -> None:
        slot = rng.randint(1, 20)
        found = tx.get(Task, f"task-web-{slot}")
        if found is None:
            new = build.task(web, slot=slot, state=S.PENDING)
            placed = (
                scheduler.place_new_tasks(tx, [new], LoopClock().now())
                if rng.random() < 0.5
                else {}
            )
            tx.put(placed.get(new.id, new))
        elif found.status.state > S.RUNNING:
            tx.delete(Task, found.id)
        elif rng.random() < 0.4:
            desired = rng.choice([S.READY, S.RUNNING, S.SHUTDOWN])
            tx.put(replace(found, desired_state=max(found.desired_state, desired)))
        elif found.node_id:
            state = max(found.status.state, rng.choice([S.STARTING, S.RUNNING, S.FAILED]))
            tx.put(replace(found, status=replace(found.status, state=state)))

    await store.update(lambda tx: [tx.put(build.node(f"n{number}")) for number in range(3)])
    await loops.settle()
    for _ in range(STEPS):
        await store.update(change)
        if rng.random() < 0.3:  # the scheduler has not read the event of this change yet
            await store.update(lambda tx: scheduler.reconcile(tx, LoopClock().now()))
        if rng.random() < 0.3:
            await loops.settle()
            new = swarm_scheduler()
            exhaust_iterator(new.load_state(store.view()))
            assert records_of(scheduler.nodes) == records_of(new.nodes)


async def test_a_task_that_needs_only_a_node_is_created_with_its_node() -> None:
    """This saves a write. Tasks that fit nowhere wait."""
    store, scheduler, ids = memory_store(), swarm_scheduler(), IdGenerator(random.Random(1))
    loops = Loops(store, *leader_loops.service_loops(ids, scheduler))
    await store.update(lambda tx: tx.put(build.node("n1", memory=2 * build.GIB)))
    await loops.settle()
    with store.watch() as watcher:
        web = build.service("web", replicas=3, memory=build.GIB)
        await store.update(lambda tx: tx.put(web))
        await loops.settle()
        events = [event for event in watcher.take_events() if isinstance(event.object, Task)]
    states = Counter((event.action, state_of(event.object)) for event in events)
    assert states == {("create", S.ASSIGNED): 2, ("create", S.PENDING): 1, ("update", S.PENDING): 1}
    assert scheduler.pending_count == 1


async def test_a_task_gets_its_addresses_and_its_node_in_the_same_write() -> None:
    store, scheduler, ids = memory_store(), swarm_scheduler(), IdGenerator(random.Random(1))
    loops = Loops(store, *leader_loops.service_loops(ids, scheduler))
    net = build.network("net")
    await store.update(lambda tx: [tx.put(build.node("n1")), tx.put(net)])
    await loops.settle()
    with store.watch() as watcher:
        web = build.service("web", networks=[net.id])
        await store.update(lambda tx: tx.put(web))
        await loops.settle()
        states = [state_of(event.object) for event in watcher.take_events()]
    assert [state for state in states if state is not None] == [S.NEW, S.ASSIGNED]
    (task,) = store.view().find(Task, service_id=web.id)
    assert (task.node_id, len(task.networks_attachments)) == ("n1", 1)


async def test_no_task_is_assigned_to_a_node_with_unread_changes() -> None:
    """The node may be down."""
    store, scheduler = memory_store(), swarm_scheduler()
    loops = Loops(store, scheduler)
    await store.update(lambda tx: tx.put(build.node("n1")))
    await loops.settle()
    await store.update(lambda tx: tx.put(build.node("n1", state=NodeState.DOWN)))
    new, now = build.task(build.service("web"), state=S.PENDING), LoopClock().now()
    assert await store.update(lambda tx: scheduler.place_new_tasks(tx, [new], now)) == {}
    assert scheduler.nodes.all()[0].tasks == {}
    await loops.settle()
    await store.update(lambda tx: tx.put(build.node("n1")))
    await loops.settle()
    assert await store.update(lambda tx: scheduler.place_new_tasks(tx, [new], now)) != {}


@pytest.mark.parametrize("unread", ["has joined", "is ready again", "was removed"])
async def test_a_task_is_left_to_the_scheduler_while_another_node_has_unread_changes(unread):
    """That node may be the better one."""
    store, scheduler = memory_store(), swarm_scheduler()
    loops = Loops(store, scheduler)
    web, now = build.service("web"), LoopClock().now()

    async def is_placed(slot: int) -> bool:
        new = build.task(web, slot=slot, state=S.PENDING)
        return bool(await store.update(lambda tx: scheduler.place_new_tasks(tx, [new], now)))

    await store.update(lambda tx: tx.put(build.node("n1")))
    if unread != "has joined":
        await store.update(lambda tx: tx.put(build.node("n2", state=NodeState.DOWN)))
    await loops.settle()
    assert await is_placed(1)
    if unread == "was removed":
        await store.update(lambda tx: tx.delete(Node, "n2"))
    else:
        await store.update(lambda tx: tx.put(build.node("n2")))
    assert not await is_placed(2)
    await loops.settle()
    assert await is_placed(2)


async def test_the_nodes_are_compared_again_only_after_a_change() -> None:
    store, nodes = memory_store(), NodeSet()
    await store.update(lambda tx: tx.put(build.node("n1")))
    [node] = store.view().find(Node)
    with patch.object(nodes, "all", wraps=nodes.all) as comparisons:
        assert not nodes.has_nodes_of(store.view())
        nodes.put_node(node)
        assert nodes.has_nodes_of(store.view())
        await store.update(lambda tx: tx.put(build.service("web")))
        assert nodes.has_nodes_of(store.view())
        assert comparisons.call_count == 2
    nodes.remove_node(node.id)
    assert not nodes.has_nodes_of(store.view())


async def test_a_new_scheduler_assigns_no_tasks_before_all_data_is_read() -> None:
    store, scheduler = memory_store(), swarm_scheduler()
    await store.update(lambda tx: tx.put(build.node("n1")))
    new, now = build.task(build.service("web"), state=S.PENDING), LoopClock().now()
    for _ in scheduler.load_state(store.view()):
        assert await store.update(lambda tx: scheduler.place_new_tasks(tx, [new], now)) == {}
    assert await store.update(lambda tx: scheduler.place_new_tasks(tx, [new], now)) != {}


def state_of(object: Object) -> TaskState | None:
    return object.status.state if isinstance(object, Task) else None


@pytest.mark.parametrize("unread", ["the home has connected", "the old task has ended"])
async def test_a_task_does_not_leave_its_volume_because_of_an_unread_event(unread: str) -> None:
    store, scheduler = memory_store(), swarm_scheduler()
    loops = Loops(store, scheduler)
    data = ContainerSpec(image="db:1", mounts=(Mount(type="volume", source="d", target="/d"),))
    labels = {"shoal.volumes": "anywhere"}
    db = build.service("db", container_spec=data, memory=6 * build.GIB, labels=labels)

    async def put(*objects: Object) -> None:
        await store.update(lambda tx: [tx.put(one) for one in objects])

    await put(build.cluster(), build.node("home"), db, build.task(db, state=S.PENDING))
    await loops.settle()
    ended = build.task(db, node="home", state=S.SHUTDOWN, desired=S.SHUTDOWN)
    if unread == "the home has connected":
        await put(ended, build.node("home", state=NodeState.UNKNOWN))
    await put(build.node("other"), build.task(db, id="new", state=S.PENDING))
    exhaust_iterator(scheduler.load_state(store.view()))
    await put(ended, build.node("home"))
    await store.update(lambda tx: scheduler.reconcile(tx, LoopClock().now()))
    await loops.settle()
    assert [task.node_id for task in store.view().find(Task)] == ["home", "home"]
