"""Tests how long a service waits for a lost node, and which tasks stay when it returns."""

import asyncio
import datetime as dt

import pytest

from common.model import extension_labels
from common.model.node import Availability, Node, NodeState
from common.model.service import UpdateConfig
from common.model.task import Task, TaskState
from manager.orchestrator import restart
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan
from tests.support import build
from tests.support.fakes.fake_agents import running, until
from tests.unit.manager.orchestrator.conftest import World

TWO_MINUTES_GRACE = {extension_labels.LOSS_GRACE: "2m"}


@pytest.mark.parametrize("everywhere", [False, True])
async def test_a_node_that_returns_in_time_keeps_its_tasks(world: World, everywhere: bool) -> None:
    web = await world.create(replicas=6, global_=everywhere, labels=TWO_MINUTES_GRACE)
    count = 3 if everywhere else 6
    await world.all_running(web, count)
    before = {task.id for task in world.tasks()}
    await world.node("n1", state=NodeState.DOWN)
    await asyncio.sleep(119)
    await world.node("n1", state=NodeState.READY)
    await asyncio.sleep(600)
    assert {task.id for task in running(world.tasks())} == before


@pytest.mark.parametrize("everywhere", [False, True])
async def test_tasks_of_a_lost_node_are_replaced_after_the_grace_period(
    world: World, everywhere: bool
) -> None:
    """A new leader does the same, although it did not see the node go down."""
    web = await world.create(replicas=6, global_=everywhere, labels=TWO_MINUTES_GRACE)
    await world.all_running(web, 3 if everywhere else 6)
    old = {task.id for task in world.tasks() if task.node_id == "n1"}
    await world.node("n1", state=NodeState.DOWN)
    began = world.now
    await asyncio.sleep(60)
    await world.leader.kill()
    world.leader.start()

    def gave_up(tasks: list[Task]) -> bool:
        given_up = [task for task in tasks if task.desired_state is TaskState.SHUTDOWN]
        return {task.id for task in given_up} == old

    await until(world.store, lambda view: gave_up(view.find(Task)), "n1's tasks are given up")
    assert 119.9 < world.now - began < 121
    await world.all_running(web, 2 if everywhere else 6)
    await world.node("n1", state=NodeState.READY)
    await world.all_running(web, 3 if everywhere else 6)
    assert not old & {task.id for task in running(world.tasks())}


async def test_tasks_of_a_drained_or_removed_node_are_replaced_without_a_wait(world: World) -> None:
    web = await world.create(replicas=6, labels=TWO_MINUTES_GRACE)
    await world.all_running(web, 6)
    await world.node("n1", state=NodeState.DOWN)
    await world.node("n1", availability=Availability.DRAIN)
    await world.all_running(web, 6)
    assert world.now < 5
    await world.store.update(lambda tx: tx.delete(Node, "n2"))
    await until(
        world.store,
        lambda view: {t.node_id for t in running(view.find(Task))} == {"n3"},
        "all on n3",
    )
    assert world.now < 10


async def test_tasks_on_a_lost_node_do_not_count_as_running(world: World) -> None:
    web = await world.create(replicas=6, labels=TWO_MINUTES_GRACE)
    await world.all_running(web, 6)
    await world.node("n1", state=NodeState.DOWN)
    status = world.services.task_counts()[web.id]
    assert (status.running_tasks, status.desired_tasks) == (4, 6)


@pytest.mark.parametrize("lost", [0, 1])
async def test_scaling_down_removes_the_task_of_a_lost_node_first(world: World, lost: int) -> None:
    web = await world.create(replicas=2, labels=TWO_MINUTES_GRACE)
    await world.all_running(web, 2)
    await world.node(world.tasks()[lost].node_id, state=NodeState.DOWN)
    await world.update(web, mode=build.service(replicas=1).spec.mode)
    await asyncio.sleep(10)
    assert world.services.task_counts()[web.id].running_tasks == 1


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.UNKNOWN])
def test_a_task_that_cannot_be_killed_gets_no_loss_grace_once_its_node_answers(
    state: NodeState,
) -> None:
    stop_first = UpdateConfig(order="stop-first")
    web = build.service(update=stop_first, labels={extension_labels.LOSS_GRACE: "1h"})
    old = build.task(web, id="old", node="n1", state=TaskState.RUNNING, desired=TaskState.SHUTDOWN)
    new = build.task(web, id="new", node="n2", state=TaskState.READY, desired=TaskState.READY)

    def plan(now: dt.datetime, state: NodeState, silent: dict[str, set[str]]) -> TaskPlan:
        nodes = {"n1": build.node("n1", state=state), "n2": build.node("n2")}
        context = ServiceContext(web, nodes.get, now, str, silent_nodes=lambda: silent)
        task_plan = TaskPlan([old, new])
        restart.start_delayed_tasks(context, task_plan, start_first=False)
        return task_plan

    now = old.updated_at + restart.STOP_LIMIT
    waiting = plan(now, state, {"n1": set()})
    assert not waiting.changed
    assert waiting.wake_at == now + restart.STOP_LIMIT
    assert plan(waiting.wake_at, NodeState.READY, {}).changed.keys() == {"new"}
