"""Simulates a cluster with scheduled jobs."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from common.ids import IdGenerator
from common.model.service import JobStatus, Service
from common.model.task import Task, TaskState
from manager.orchestrator.cron_jobs import CronJobs
from tests.support.fakes.fake_agents import Leader
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World

MINUTE = 60.0


@pytest.fixture
async def world(world: World) -> AsyncIterator[World]:
    """Start a cluster with the loop for scheduled jobs, at the beginning of a minute."""
    await world.leader.kill()
    world.leader = Leader(world.store, IdGenerator(random.Random(2)), lambda: [CronJobs()])
    now = LoopClock().now()
    await asyncio.sleep(MINUTE - now.second - now.microsecond / 1e6 + 0.5)
    world.leader.start()
    yield world
    await world.leader.kill()


def status(world: World, service: Service) -> JobStatus:
    found = world.services.get(service.id).job_status
    assert found is not None
    return found


def unfinished(world: World) -> list[Task]:
    return [task for task in world.tasks() if task.status.state <= TaskState.RUNNING]
