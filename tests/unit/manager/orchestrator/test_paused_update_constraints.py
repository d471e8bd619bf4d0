"""Tests the placement constraints of tasks that a paused update has not replaced."""

import asyncio

from common.model.service import Service, UpdateConfig
from common.model.task import Placement, TaskState
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World


async def paused(world: World, old: str, new: str) -> tuple[Service, set[str]]:
    """Pause an update to the constraint `new`. Return the service, and the ids of its old tasks."""
    world.agents.fails["bad"] = TaskState.FAILED
    web = await world.create(replicas=6, update=UpdateConfig(parallelism=1), constraints=[old])
    await world.all_running(web, 6)
    before = {task.id for task in running(world.tasks())}
    await world.update(web, image="bad", task={"placement": Placement(constraints=(new,))})
    await world.state(web, "paused")
    await asyncio.sleep(10)
    return web, before


async def test_a_paused_update_stops_no_old_task_by_its_new_constraints(world: World) -> None:
    _, before = await paused(world, "node.id!=n4", "node.id==n1")
    assert len(before & {task.id for task in running(world.tasks())}) == 5


async def test_old_tasks_of_a_paused_update_still_need_their_old_constraints(world: World) -> None:
    for id in ("n1", "n2", "n3"):
        await world.node(id, labels={"disk": "ssd"})
    await paused(world, "node.labels.disk==ssd", "node.id==n1")
    await world.node("n2", labels={})
    await asyncio.sleep(10)
    assert {task.node_id for task in running(world.tasks())} == {"n1", "n3"}
