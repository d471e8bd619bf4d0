"""Tests a leader whose clock was a year ahead for a while.

Afterwards, nothing may wait for the times that this leader has stored.
"""

import asyncio
import datetime as dt
import random
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model import extension_labels
from common.model.node import Node, NodeState
from common.model.service import ReplicatedJob, ServiceMode, UpdateConfig
from common.model.task import SECOND, RestartPolicy, TaskState
from manager.orchestrator.cron_jobs import CronJobs
from tests.support import build
from tests.support.fakes.fake_agents import Leader
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World


class Clock(LoopClock):
    ahead = dt.timedelta(days=365)

    def now(self) -> dt.datetime:
        return super().now() + self.ahead


@pytest.fixture
async def clock(world: World) -> AsyncIterator[Clock]:
    await world.leader.kill()
    clock = world.store._clock = Clock()
    world.leader = Leader(world.store, IdGenerator(random.Random(2)), lambda: [CronJobs()])
    world.leader.clock = clock
    world.leader.start()
    yield clock
    await world.leader.kill()


async def test_tasks_of_a_lost_node_are_replaced_after_the_clock_is_set_back(
    world: World, clock: Clock
) -> None:
    web = await world.create(replicas=6, labels={extension_labels.LOSS_GRACE: "1m"})
    await world.all_running(web, 6)
    node = world.store.view().get(Node, "n1")
    assert node is not None
    lost = replace(node.status, state=NodeState.DOWN, down_since=clock.now())
    await world.put(replace(node, status=lost))
    await asyncio.sleep(1)
    clock.ahead = dt.timedelta()
    began = world.now
    await world.all_running(web, 6)
    assert world.now - began < 100


async def test_a_failed_task_restarts_after_the_clock_is_set_back(
    world: World, clock: Clock
) -> None:
    web = await world.create(task=replace(build.task_spec(), restart_policy=RestartPolicy()))
    await world.all_running(web, 1)
    (task,) = world.tasks()
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await asyncio.sleep(1)  # the next task waits for the restart delay
    clock.ahead = dt.timedelta()
    began = world.now
    await world.all_running(web, 1)
    assert world.now - began < 100


async def test_an_update_continues_after_the_clock_is_set_back(world: World, clock: Clock) -> None:
    config = UpdateConfig(parallelism=1, delay=20 * SECOND)
    web = await world.create(replicas=3, update=config)
    await world.all_running(web, 3)
    await world.update(web, image="web:2")
    await asyncio.sleep(10)
    clock.ahead = dt.timedelta()
    began = world.now
    await world.state(web, "completed")
    assert world.images(web) == ["web:2"] * 3
    assert world.now - began < 200


async def test_a_scheduled_job_runs_after_the_clock_is_set_back(world: World, clock: Clock) -> None:
    spec = build.service("work", labels={extension_labels.SCHEDULE: "* * * * *"}).spec
    mode = ServiceMode(replicated_job=ReplicatedJob())
    await world.services.create(replace(spec, mode=mode))
    await asyncio.sleep(1)
    clock.ahead = dt.timedelta()
    await asyncio.sleep(100)
    assert world.tasks()
