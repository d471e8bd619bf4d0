"""Tests that an update continues although one of its new tasks ends long after its start."""

import asyncio

import pytest
from msgspec.structs import replace

from common.model.service import Service, UpdateConfig
from common.model.task import SECOND, RestartPolicy
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World


async def fail_after(world: World, minutes: int, **task: object) -> Service:
    """Begin an update that takes 20 minutes, and let its first new task fail during this time."""
    slow = UpdateConfig(parallelism=1, delay=300 * SECOND)
    web = await world.create(replicas=4, update=slow, **task)
    await world.all_running(web, 4)
    await world.update(web, image="web:2")
    await asyncio.sleep(minutes * 60)
    first = min(running(world.tasks(), "web:2"), key=lambda task: task.created_at)
    await world.put(replace(first, labels={"changed": "now"}))
    await world.crash(first)
    return web


async def test_a_task_that_was_changed_before_it_failed_has_run_as_long_as_others(
    world: World,
) -> None:
    web = await fail_after(world, 7)
    await world.state(web, "completed")


@pytest.mark.parametrize("minutes", [7, 16])
async def test_a_new_leader_does_not_pause_an_update_after_a_late_failure(
    world: World, minutes: int
) -> None:
    web = await fail_after(world, minutes)
    await asyncio.sleep(1)
    await world.leader.kill()
    world.leader.start()
    await world.state(web, "completed")


async def test_a_restart_delay_of_more_than_10_minutes_does_not_pause_an_update(
    world: World,
) -> None:
    web = await fail_after(world, 7, restart=RestartPolicy(delay=660 * SECOND))
    await world.state(web, "completed")
