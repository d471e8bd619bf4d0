"""Tests global services in a cluster of fake agents."""

import asyncio
import datetime as dt
import random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.base import Version
from common.model.node import Availability, Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import SECOND, RestartPolicy, Task, TaskState
from manager.control.chunked_iteration import exhaust_iterator
from manager.deployments.compose_rules import ComposeRules
from manager.orchestrator import orchestrator
from manager.orchestrator.orchestrator import Orchestrator
from manager.store.store import Event, Tx
from tests.support import build
from tests.support.fakes.fake_agents import running, until
from tests.support.fakes.memory_proposer import START, memory_store
from tests.unit.manager.orchestrator.conftest import World

FAST = UpdateConfig(monitor=SECOND // 2)


def nodes(world: World) -> list[str]:
    return sorted(task.node_id for task in running(world.tasks()))


async def test_a_global_service_has_a_task_on_each_matching_node(world: World) -> None:
    """A new node that matches the constraints gets a task, too. The task of a removed node ends."""
    await world.node("n2", labels={"kind": "edge"})
    everywhere = await world.create("every", global_=True)
    edge = await world.create("edge", global_=True, constraints=["node.labels.kind == edge"])
    await world.all_running(everywhere, 3)
    await world.all_running(edge, 1)
    await world.put(build.node("n4"))
    await world.all_running(everywhere, 4)
    await world.store.update(lambda tx: tx.delete(Node, "n1"))
    await until(world.store, lambda view: not view.find(Task, node_id="n1"), "its task is deleted")
    await world.node("n2", labels={})
    await until(
        world.store, lambda view: not running(view.find(Task, service_id=edge.id)), "edge ends"
    )


async def test_draining_a_node_ends_its_global_task_but_pausing_does_not(world: World) -> None:
    """When the node is active again, it gets a new task."""
    web = await world.create(global_=True)
    await world.all_running(web, 3)
    await world.node("n1", availability=Availability.PAUSE)
    await world.node("n2", availability=Availability.DRAIN)
    await asyncio.sleep(10)
    assert nodes(world) == ["n1", "n3"]
    await world.node("n2", availability=Availability.ACTIVE)
    await world.all_running(web, 3)


async def test_the_end_of_a_task_replans_no_service_that_does_not_wait_for_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a global task on a drained node waits for others, and only until they have ended."""
    logs = await world.create("logs", global_=True)
    idle = await world.create("idle", replicas=3)
    web = await world.create(replicas=3)
    for service in (logs, idle, web):
        await world.all_running(service, 3)
    await world.node("n1", availability=Availability.DRAIN)
    await world.all_running(logs, 2)
    await asyncio.sleep(60)
    plan_service = Mock(wraps=orchestrator.plan_service)
    monkeypatch.setattr(orchestrator, "plan_service", plan_service)
    await world.crash(running(world.tasks(web.id))[0])
    await world.all_running(web, 3)
    assert {call.args[0].service.id for call in plan_service.call_args_list} == {web.id}


async def test_on_a_returned_node_the_old_global_task_stops_before_the_new_starts(
    world: World,
) -> None:
    web = await world.create(global_=True)
    await world.all_running(web, 3)
    await world.node("n1", state=NodeState.DOWN)
    await asyncio.sleep(10)
    assert nodes(world) == ["n2", "n3"]
    began = world.now
    await world.node("n1", state=NodeState.READY)
    await world.all_running(web, 3)
    assert world.now - began >= 0.4


async def test_an_update_of_a_global_service_skips_drained_nodes(world: World) -> None:
    web = await world.create(global_=True, update=FAST)
    await world.all_running(web, 3)
    await world.node("n1", availability=Availability.DRAIN)
    await world.update(web, image="web:2")
    await world.state(web, "completed")
    assert nodes(world) == ["n2", "n3"]
    assert world.images(web) == ["web:2"] * 2


async def test_a_failed_update_of_a_global_service_is_rolled_back(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    web = await world.create(global_=True, update=replace(FAST, failure_action="rollback"))
    await world.all_running(web, 3)
    await world.update(web, image="bad")
    await world.state(web, "rollback_completed")
    assert world.images(web) == ["web:1"] * 3


async def test_removing_a_global_service_removes_all_its_tasks(world: World) -> None:
    web = await world.create(global_=True)
    await world.all_running(web, 3)
    await world.services.remove(web.id)
    await until(world.store, lambda view: not view.find(Task), "all tasks are deleted")


@pytest.mark.parametrize(("condition", "again"), [("any", True), ("none", False)])
async def test_a_failed_global_task_restarts_only_if_its_policy_allows(
    world: World, condition: str, again: bool
) -> None:
    web = await world.create(global_=True, restart=RestartPolicy(condition=condition, delay=SECOND))
    await world.all_running(web, 3)
    task = running(world.tasks())[0]
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await asyncio.sleep(10)
    assert (task.node_id in nodes(world)) is again
    assert len(nodes(world)) == 2 + again


async def test_a_new_leader_replaces_failed_tasks_of_a_global_service(world: World) -> None:
    """The leader also ends tasks that should not run on their node."""
    await world.leader.kill()
    web = build.service(global_=True)
    await world.node("n1", availability=Availability.DRAIN)
    await world.put(
        web,
        *(
            build.task(web, slot=0, id=f"t-{node}", node=node, state=TaskState.RUNNING)
            for node in ("n1", "n2", "gone")
        ),
        build.task(web, slot=0, id="t-n3", node="n3", state=TaskState.REJECTED),
    )
    world.leader.start()
    await world.all_running(web, 2)
    await until(
        world.store,
        lambda view: (
            view.get(Task, "t-gone") is None
            and view.get(Task, "t-n1").status.state is TaskState.SHUTDOWN
        ),  # type: ignore[union-attr]
        "the others are closed",
    )


async def test_when_a_node_is_ready_again_only_global_services_are_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a change of the leader, thousands of nodes connect again.

    Their tasks continue, so only missing tasks of global services matter.
    """
    store, looked_at = memory_store(), list[str]()
    orchestrator = Orchestrator(IdGenerator(random.Random(1)), stacks=ComposeRules())
    unknown = build.node("n1", state=NodeState.UNKNOWN)
    ready = build.node("n1", state=NodeState.READY)
    again = replace(ready, version=Version(index=9), updated_at=START, boot_id="b")
    every, web = build.service("every", global_=True), build.service("web")
    tasks = [build.task(service, node="n1", state=TaskState.RUNNING) for service in (every, web)]
    await store.update(lambda tx: [tx.put(each) for each in (ready, every, web, *tasks)])

    def looked(tx: Tx, service: Service, now: dt.datetime) -> None:
        looked_at.append(service.spec.name)

    monkeypatch.setattr(orchestrator, "_reconcile", looked)

    async def wanted(old: Node, new: Node) -> set[str]:
        exhaust_iterator(orchestrator.load_state(store.view()))
        await store.update(lambda tx: orchestrator.reconcile(tx, START))
        looked_at.clear()
        orchestrator.on_event(Event("update", new, old))
        if orchestrator.is_dirty:
            await store.update(lambda tx: orchestrator.reconcile(tx, START))
        return {*looked_at}

    assert await wanted(ready, again) == set()
    assert await wanted(unknown, ready) == {"every"}
    assert await wanted(ready, build.node("n1", state=NodeState.DOWN)) == {"every", "web"}


async def test_an_update_waits_for_nodes_that_a_new_leader_has_not_heard_from(world: World) -> None:
    web = await world.create(global_=True, update=FAST)
    await world.all_running(web, 3)
    world.agents.starts_s = 20
    await world.update(web, image="web:2")
    await asyncio.sleep(1)
    await world.leader.kill()
    for id in ("n1", "n2", "n3"):
        await world.node(id, state=NodeState.UNKNOWN)
    world.leader.start()
    for id in ("n3", "n2", "n1"):
        await asyncio.sleep(1)
        status = world.services.get(web.id).update_status
        assert status is not None
        assert (status.state, nodes(world)) == ("updating", ["n2", "n3"])
        await world.node(id, state=NodeState.READY)
    await world.state(web, "completed")
    assert world.images(web) == ["web:2"] * 3
