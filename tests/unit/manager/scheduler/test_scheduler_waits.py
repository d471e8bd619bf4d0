"""Tests the short waits of the scheduler: for nodes, for old tasks, and for replacements."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.node import NodeState
from common.model.task import TaskState
from manager.scheduler.vacant_slots import HOLD_MAX
from tests.support import build
from tests.unit.manager.scheduler.world import World, nodes


@pytest.fixture
def world() -> World:
    return World()


async def test_a_new_leader_waits_for_half_of_the_nodes(world: World) -> None:
    """A new leader assigns tasks only after half of the nodes have connected.

    Otherwise, the first node would get all tasks.
    """
    web = build.service("web")
    unknown = nodes(3, state=NodeState.UNKNOWN)
    await world.put(*unknown)
    world.new_leader()
    await world.put(build.node("n1"))
    await world.run(web, (1, 2))
    assert world.spread(web) == {}
    await world.put(build.node("n2"))
    assert world.spread(web) == {"n1": 1, "n2": 1}


async def test_a_new_leader_waits_for_missing_nodes_only_a_few_seconds(world: World) -> None:
    web = build.service("web")
    await world.put(build.node("n1"), *nodes(3, state=NodeState.UNKNOWN)[1:])
    await world.run(web, (1, 2))
    assert world.spread(web) == {}
    await world.pass_time(dt.timedelta(seconds=3))
    assert world.spread(web) == {"n1": 2}


async def test_a_changed_label_of_a_missing_node_does_not_delay_new_tasks(world: World) -> None:
    web = build.service("web")
    missing = nodes(3, state=NodeState.UNKNOWN)[1:]
    await world.put(build.node("n1"), *missing)
    await world.run(web)
    await world.pass_time(dt.timedelta(seconds=1.5))
    await world.put(build.node("n2", state=NodeState.UNKNOWN, labels={"zone": "a"}))
    await world.pass_time(dt.timedelta(seconds=1))
    assert world.spread(web) == {"n1": 1}


async def test_a_new_global_task_waits_for_the_host_port_of_the_old_task(world: World) -> None:
    web = build.service("web", global_=True)
    ports = (build.port(80, 8080, publish_mode="host"),)
    old = build.task(web, slot=0, node="n1", state=TaskState.RUNNING, ports=ports)
    await world.put(build.node("n1"), replace(old, desired_state=TaskState.SHUTDOWN))
    new = build.task(web, slot=0, node="n1", state=TaskState.PENDING, ports=ports)
    await world.put(replace(new, id="new"))
    assert world.task("new").status.err.startswith("waiting for the earlier task of the service")
    await world.end(old.id, TaskState.SHUTDOWN)
    assert world.task("new").status.state is TaskState.ASSIGNED


async def test_the_room_of_a_crashed_task_is_held_only_for_a_while(world: World) -> None:
    web = build.service("web", max_replicas=1)
    await world.put(*nodes(1))
    await world.run(web, (1,))
    await world.run(web, (2,))
    task = world.task("task-web-1")
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    assert not world.where(web, 2)
    await world.pass_time(HOLD_MAX)
    assert world.where(web, 2) == "n1"
