"""Tests what replaces a task with the old spec that fails together with the update."""

import pytest
from msgspec.structs import replace

from common.model.node import Availability, NodeState
from common.model.service import GlobalService, ServiceMode, UpdateConfig
from common.model.task import SECOND, RestartPolicy, TaskState
from tests.support import build
from tests.support.fakes.fake_agents import running, until
from tests.unit.manager.orchestrator.conftest import World


async def test_a_failed_old_task_keeps_its_spec_in_the_pass_that_pauses_the_update(
    world: World,
) -> None:
    slow = UpdateConfig(parallelism=1, delay=60 * SECOND)
    web = await world.create(replicas=3, update=slow)
    await world.all_running(web, 3)
    await world.update(web, image="web:2")
    await until(world.store, lambda _: "web:2" in world.images(web), "the first task is new")
    failed = [running(world.tasks(), image)[0] for image in ("web:1", "web:2")]
    await world.put(
        *(replace(task, status=replace(task.status, state=TaskState.FAILED)) for task in failed)
    )
    await world.state(web, "paused")
    await world.all_running(web, 3)
    assert sorted(world.images(web)) == ["web:1", "web:1", "web:2"]


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize(
    ("loss", "condition"), [("crash", "any"), ("down", "any"), ("drain", "any"), ("drain", "none")]
)
async def test_the_old_task_beside_a_rejected_one_is_replaced(
    world: World, order: str, loss: str, condition: str
) -> None:
    world.agents.fails["web:2"] = TaskState.REJECTED
    world.agents.fails_in_preparation = True
    policy = RestartPolicy(condition=condition)
    web = await world.create(replicas=1, update=UpdateConfig(order=order), restart=policy)
    await world.all_running(web, 1)
    await world.update(web, image="web:2")
    await world.state(web, "paused")
    [old] = running(world.tasks())
    if loss == "crash":
        await world.put(replace(old, status=replace(old.status, state=TaskState.FAILED)))
    elif loss == "down":
        await world.node(old.node_id, state=NodeState.DOWN)
    else:
        await world.node(old.node_id, availability=Availability.DRAIN)
    await world.all_running(web, 1, "web:1")
    world.agents.fails.clear()
    await world.update(web)
    await world.all_running(web, 1, "web:2")


async def test_a_node_where_a_global_update_failed_returns_to_the_old_spec(world: World) -> None:
    world.agents.fails["web:2"] = TaskState.FAILED
    spec = build.service(update=UpdateConfig(parallelism=1, order="start-first")).spec
    web = await world.services.create(replace(spec, mode=ServiceMode(global_=GlobalService())))
    await world.all_running(web, 3)
    await world.update(web, image="web:2")
    await world.state(web, "paused")
    await world.node("n1", availability=Availability.DRAIN)
    await world.all_running(web, 2)
    await world.node("n1", availability=Availability.ACTIVE)
    await world.all_running(web, 3, "web:1")


async def test_a_rollback_does_not_wait_for_a_replica_that_had_no_node_before(
    full_world: World,
) -> None:
    web = await full_world.create(replicas=3, memory=6 * build.GIB)
    await full_world.all_running(web, 3)
    slow = UpdateConfig(delay=60 * SECOND)
    await full_world.update(web, image="web:2", update_config=slow)
    await until(full_world.store, lambda _: "web:2" in full_world.images(web), "a task is new")
    [new] = running(full_world.tasks(), "web:2")
    await full_world.put(replace(new, status=replace(new.status, state=TaskState.FAILED)))
    await full_world.state(web, "paused")
    await full_world.all_running(web, 3)
    await full_world.node(running(full_world.tasks(), "web:1")[0].node_id, state=NodeState.DOWN)
    await full_world.all_running(web, 2)
    web = full_world.services.get(web.id)
    await full_world.services.update(web.id, web.version.index, web.spec, rollback="previous")
    await full_world.all_running(web, 2, "web:1")
