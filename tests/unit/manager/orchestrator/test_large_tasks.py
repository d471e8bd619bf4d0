"""Tests a node whose tasks together are larger than one log entry.

A change of all tasks must be split between log entries. If it failed, the leader's term would end,
and the next leader would fail in the same way.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from msgspec.structs import replace

from common.model.node import Node
from common.model.task import ContainerSpec, Task, TaskState
from manager.api.nodes import Nodes
from manager.control.chunked_iteration import exhaust_iterator
from manager.dispatcher import node_status
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

S = TaskState


async def remove_node(store: Store) -> None:
    await Nodes(store, LoopClock(), list).remove("n1", force=True)


async def orphan_tasks(store: Store) -> None:
    while await store.update(
        partial(node_status.mark_tasks_orphaned, node_id="n1", now=LoopClock().now())
    ):
        pass


async def enforce_constraints(store: Store) -> None:
    loop = ConstraintEnforcer()
    exhaust_iterator(loop.load_state(store.view()))
    while loop.is_dirty:
        await store.update(lambda tx: loop.reconcile(tx, LoopClock().now()))


@pytest.mark.parametrize("act", [remove_node, orphan_tasks, enforce_constraints])
async def test_a_change_of_all_tasks_of_a_node_is_split_between_log_entries(
    act: Callable[[Store], Awaitable[None]],
) -> None:
    store = memory_store()
    spec = replace(
        build.task_spec(constraints=["node.labels.disk==ssd"]),
        container_spec=ContainerSpec(image="web:1", env=("A=" + "x" * 400_000,)),
    )
    for object in (build.cluster(), build.node("n1", id="n1")):
        await store.update(lambda tx, object=object: tx.put(object))  # type: ignore[misc]
    for number in range(20):
        task = replace(build.task(id=f"t{number}", node="n1", state=S.RUNNING), spec=spec)
        await store.update(lambda tx, task=task: tx.put(task))  # type: ignore[misc]
    await act(store)
    tasks = store.view().find(Task)
    assert len(tasks) == 20
    assert all(
        task.status.state is S.ORPHANED or task.desired_state is S.SHUTDOWN for task in tasks
    )
    assert (store.view().get(Node, "n1") is None) is (act is remove_node)
