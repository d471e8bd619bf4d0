"""Tests how long the failed runs of a scheduled job are kept."""

import asyncio
import random

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model import extension_labels
from common.model.service import ReplicatedJob, ServiceMode
from common.model.task import RestartPolicy, TaskState
from manager.orchestrator.cron_jobs import CronJobs
from tests.support import build
from tests.support.fakes.fake_agents import Leader, image_of
from tests.unit.manager.orchestrator.conftest import World


async def test_a_scheduled_job_keeps_failed_runs_as_long_as_others(world: World) -> None:
    """Its history may be longer than the cluster's limit, which is 5 tasks for each slot."""
    await world.leader.kill()
    world.leader = Leader(world.store, IdGenerator(random.Random(2)), lambda: [CronJobs()])
    world.leader.start()
    labels = {extension_labels.SCHEDULE: "* * * * *", extension_labels.SCHEDULE_HISTORY: "10"}
    once = RestartPolicy(condition="none")
    spec = build.service("work", labels=labels, restart=once).spec
    image = image_of(build.task(spec=spec.task_template))
    await world.services.create(replace(spec, mode=ServiceMode(replicated_job=ReplicatedJob())))
    for run in range(20):
        world.agents.fails = {image: TaskState.FAILED} if run % 2 else {}
        await asyncio.sleep(60)
    states = [task.status.state for task in world.tasks()]
    assert states.count(TaskState.FAILED) >= 5
    assert len(states) == 11
