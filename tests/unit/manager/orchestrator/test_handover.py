"""Tests the order in which the tasks of a drained node stop, and their successors start."""

import asyncio
import datetime as dt

import pytest
from msgspec.structs import replace

from common.model import proxy_network
from common.model.node import Availability, Node, NodeState
from common.model.service import UpdateConfig
from common.model.task import RestartPolicy, TaskState
from manager.api.tasks import Tasks
from tests.support.fakes.fake_agents import running
from tests.support.fakes.memory_proposer import LoopClock

STOP_FIRST = UpdateConfig(order="stop-first")


async def create_on_n1(world, name="web", replicas=1, **settings):
    for id in ("n2", "n3"):
        await world.node(id, availability=Availability.PAUSE)
    service = await world.create(name, replicas=replicas, image=f"{name}:1", **settings)
    await world.all_running(service, replicas)
    for id in ("n2", "n3"):
        await world.node(id, availability=Availability.ACTIVE)
    world.agents.starts_s = 5
    return service


def serving(world, service) -> list[str]:
    tasks = running(world.tasks(service.id))
    return [task.node_id for task in tasks if task.desired_state is TaskState.RUNNING]


async def drain(world, service, seconds=30) -> int:
    """Drain n1, and return the lowest number of tasks that served."""
    await world.node("n1", availability=Availability.DRAIN)
    counts = []
    for _ in range(seconds * 4):
        await asyncio.sleep(0.25)
        counts.append(len(serving(world, service)))
    return min(counts)


@pytest.mark.parametrize(
    ("replicas", "update", "fewest"),
    [(1, None, 1), (60, None, 60), (1, STOP_FIRST, 0), (2, STOP_FIRST, 1), (60, STOP_FIRST, 1)],
)
async def test_replicas_serve_while_they_move(full_world, replicas, update, fewest):
    web = await create_on_n1(full_world, replicas=replicas, update=update)
    assert await drain(full_world, web) == fewest
    nodes = serving(full_world, web)
    assert (len(nodes), "n1" in nodes) == (replicas, False)


@pytest.mark.parametrize("attempts", [0, 1])
async def test_a_task_outlasts_successors_that_fail(full_world, attempts):
    web = await create_on_n1(full_world, restart=RestartPolicy(max_attempts=attempts))
    full_world.agents.fails["web:1"] = TaskState.FAILED
    assert await drain(full_world, web, 90) == 1
    await full_world.update(web, image="web:2")
    await full_world.all_running(web, 1, "web:2")


@pytest.mark.parametrize("update", [None, STOP_FIRST])
async def test_a_drain_ends_if_no_node_is_left(full_world, update):
    db = await create_on_n1(full_world, "db", replicas=2, update=update)
    web = await create_on_n1(full_world, labels={"shoal.depends_on": "db:healthy"})
    for id in ("n2", "n3"):
        await full_world.node(id, state=NodeState.DOWN)
    await drain(full_world, web, 5)
    assert serving(full_world, web) == serving(full_world, db) == []


async def test_a_task_serves_while_its_successor_waits_for_a_dependency(full_world):
    await create_on_n1(full_world, "db", update=STOP_FIRST)
    web = await create_on_n1(full_world, labels={"shoal.depends_on": "db:healthy"})
    assert await drain(full_world, web) == 1
    assert "n1" not in serving(full_world, web)


async def test_a_node_that_is_activated_in_time_keeps_its_task(full_world):
    web = await create_on_n1(full_world)
    await drain(full_world, web, 2)
    await full_world.node("n1", availability=Availability.ACTIVE)
    await asyncio.sleep(30)
    assert serving(full_world, web) == ["n1"]


async def test_a_new_leader_completes_the_handover(full_world):
    web = await create_on_n1(full_world)
    await drain(full_world, web, 2)
    await full_world.leader.kill()
    full_world.leader.start()
    await full_world.all_running(web, 1)
    assert len(full_world.tasks(web.id)) == 2


async def test_a_migration_is_not_interrupted(full_world):
    migrate = await create_on_n1(full_world, "migrate", restart=RestartPolicy(condition="none"))
    await full_world.create(labels={"shoal.depends_on": "migrate:completed"})
    assert await drain(full_world, migrate) == 1
    assert len(full_world.tasks(migrate.id)) == 1


async def test_a_drained_node_lists_its_proxy_only_on_request(full_world):
    """Scripts, and `node drain --wait` up to 0.4.0, wait until the node lists no running task."""
    web = await create_on_n1(full_world, labels={"shoal.route": "a.test:80"})
    await drain(full_world, web)
    tasks = Tasks(full_world.store)
    assert running(tasks.list({"node": ["n1"]})) == []
    assert any(map(proxy_network.is_proxy_task, running(tasks.list({"node": ["n2"]}))))
    assert len(running(tasks.list({"node": ["n1"], "service": [proxy_network.PROXY]}))) == 1


async def test_a_failing_proxy_keeps_its_restart_delay_on_a_drained_node(full_world):
    await full_world.node("n1", availability=Availability.DRAIN)
    full_world.agents.fails[proxy_network.NODE_HAPROXY] = TaskState.FAILED
    await full_world.create(labels={"shoal.route": "a.test:80"})
    await asyncio.sleep(5)
    attempts = Tasks(full_world.store).list({"node": ["n1"], "service": [proxy_network.PROXY]})
    assert attempts[-1].start_after is not None


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
async def test_a_broken_update_that_begins_with_a_drain_is_rolled_back(full_world, order):
    policy = UpdateConfig(order=order, failure_action="rollback")
    web = await create_on_n1(full_world, update=policy)
    full_world.agents.fails["web:2"] = TaskState.FAILED
    await full_world.leader.kill()
    await full_world.update(web, image="web:2")
    await full_world.node("n1", availability=Availability.DRAIN)
    full_world.leader.start()
    await full_world.state(web, "rollback_completed")
    await full_world.all_running(web, 1, "web:1")


async def test_a_draining_node_keeps_its_migration_and_proxy_through_a_hiccup(full_world):
    migrate = await create_on_n1(full_world, "migrate", restart=RestartPolicy(condition="none"))
    labels = {"shoal.depends_on": "migrate:completed", "shoal.route": "a.test:80"}
    await full_world.create(labels=labels)
    await drain(full_world, migrate, 10)
    node, now = full_world.store.view().get(Node, "n1"), LoopClock().now()
    until = now + dt.timedelta(seconds=10)
    status = replace(node.status, state=NodeState.DOWN, down_since=now, awaited_until=until)
    await full_world.put(replace(node, status=status))
    for kept in (2, 0):
        await asyncio.sleep(8)
        assert sum(t.desired_state.to_run for t in full_world.tasks() if t.node_id == "n1") == kept
