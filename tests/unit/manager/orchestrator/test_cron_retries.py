"""Tests when the failed tasks of a scheduled job are tried again."""

import asyncio
import itertools
import random

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model import extension_labels
from common.model.service import ReplicatedJob, ServiceMode
from common.model.task import SECOND, RestartPolicy, TaskState
from manager.orchestrator.cron_jobs import CronJobs
from tests.support import build
from tests.support.fakes.fake_agents import Leader
from tests.unit.manager.orchestrator.conftest import World


async def test_earlier_runs_do_not_count_as_attempts_of_the_current_run(world: World) -> None:
    await world.leader.kill()
    world.leader = Leader(world.store, IdGenerator(random.Random(2)), lambda: [CronJobs()])
    world.leader.start()
    labels = {extension_labels.SCHEDULE: "0 * * * *"}
    restart = RestartPolicy(delay=60 * SECOND, max_attempts=2)
    spec = build.service("work", labels=labels, restart=restart).spec
    await world.services.create(replace(spec, mode=ServiceMode(replicated_job=ReplicatedJob())))
    await asyncio.sleep(3 * 3600)
    world.agents.fails = {"web:1": TaskState.FAILED}
    await asyncio.sleep(3600)
    times = sorted(t.status.timestamp for t in world.tasks() if t.status.state is TaskState.FAILED)
    assert len(times) == 3
    assert [(after - before).seconds for before, after in itertools.pairwise(times)] == [60, 60]
