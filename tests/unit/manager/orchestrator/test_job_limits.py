"""Tests the limits of a job's run: its attempts, and its time."""

import asyncio
import itertools
from collections import Counter

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model.cluster import Cluster
from common.model.extension_labels import SCHEDULE, TIME_LIMIT
from common.model.service import GlobalJob, ReplicatedJob, Service, ServiceMode
from common.model.task import SECOND, RestartPolicy, Task, TaskState
from manager.access.spec_allow_list import service_violations
from manager.backups.jobs.job_specs import backup_job_spec
from tests.support import build
from tests.unit.manager.orchestrator.conftest import World
from tests.unit.manager.orchestrator.cron_cluster import status, unfinished, world

__all__ = ["world"]

ONE = ServiceMode(replicated_job=ReplicatedJob())
QUEUE = ServiceMode(replicated_job=ReplicatedJob(total_completions=4, max_concurrent=2))
EVERYWHERE = ServiceMode(global_job=GlobalJob())
MINUTELY = {SCHEDULE: "* * * * *"}


async def job(world: World, labels: dict[str, str], mode: ServiceMode = ONE, **more) -> Service:
    spec = build.service("work", labels=labels, **more).spec
    return await world.services.create(replace(spec, mode=mode))


def by_run(tasks: list[Task]) -> dict[int, int]:
    return dict(Counter(task.job_iteration.index for task in tasks))


@pytest.mark.parametrize(
    ("restart", "attempts"),
    [
        (None, 3),
        (RestartPolicy(delay=SECOND), 3),
        (RestartPolicy(condition="none"), 1),
        (RestartPolicy(max_attempts=3), 4),
    ],
)
@pytest.mark.parametrize(("mode", "slots"), [(ONE, 1), (EVERYWHERE, 3)])
async def test_a_failing_run_has_few_attempts(world, mode, slots, restart, attempts):
    [cluster] = world.store.view().find(Cluster)
    short = replace(cluster.spec.orchestration, task_history_retention_limit=1)
    await world.put(replace(cluster, spec=replace(cluster.spec, orchestration=short)))
    world.agents.fails = {"web:1": TaskState.FAILED}
    service = await job(world, MINUTELY, mode, restart=restart)
    await asyncio.sleep(170)
    assert by_run(world.tasks()) == {0: attempts * slots, 1: attempts * slots}
    assert status(world, service).skipped_at is None
    await world.update(service, image="web:2")  # neither does a change start it
    await asyncio.sleep(5)
    assert unfinished(world) == []
    assert not any(task.status.state is TaskState.COMPLETE for task in world.tasks())


async def test_a_job_without_a_schedule_is_retried_as_in_swarm(world):
    world.agents.fails = {"web:1": TaskState.FAILED}
    await job(world, {})
    await asyncio.sleep(120)
    assert len(unfinished(world)) == 1


@pytest.mark.parametrize("delay_s", [0, 5, 3600])
async def test_a_retry_does_not_hold_up_the_next_run(world, delay_s):
    world.agents.fails, world.agents.starts_s = {"web:1": TaskState.FAILED}, 7
    restart = RestartPolicy(condition="on-failure", delay=delay_s * SECOND)
    service = await job(world, MINUTELY, restart=restart)
    await asyncio.sleep(5 * 60 + 30)
    assert (status(world, service).job_iteration.index, status(world, service).skipped_at) == (
        4,
        None,
    )


async def test_a_running_retry_has_stopped_before_the_next_run_starts(world):
    world.agents.fails = {"web:1": TaskState.FAILED}
    world.agents.works_s, world.agents.stops_s = 600, 8
    await job(world, MINUTELY)
    await asyncio.sleep(62)
    world.agents.fails = {}
    running = []
    for _ in range(100):
        await asyncio.sleep(1)
        running.append(by_run([t for t in world.tasks() if t.status.state is TaskState.RUNNING]))
    assert [runs for runs, _ in itertools.groupby(filter(None, running))] == [{0: 1}, {1: 1}]


@pytest.mark.parametrize("mode", [ONE, QUEUE, EVERYWHERE])
@pytest.mark.parametrize("overlap", ["forbid", "allow"])
@pytest.mark.parametrize("has_room", [True, False])
async def test_each_hung_run_fails_at_its_limit(world, mode, overlap, has_room):
    world.agents.works_s, world.agents.full = 10_000, not has_room
    limit_s = 40 if overlap == "forbid" else 100
    labels = MINUTELY | {f"{SCHEDULE}.overlap": overlap, TIME_LIMIT: f"{limit_s}s"}
    service = await job(world, labels, mode, restart=RestartPolicy(condition="on-failure"))
    await asyncio.sleep(70)
    await world.leader.kill()
    world.leader.start()
    await asyncio.sleep(160)
    at_once = {ONE: 1, QUEUE: 2, EVERYWHERE: 3}[mode]
    assert by_run(world.tasks()) == dict.fromkeys(range(3), at_once)
    assert status(world, service).skipped_at is None
    for task in world.tasks():
        if task.job_iteration.index < 2:
            assert task.status.state is TaskState.FAILED
            assert (task.status.timestamp - task.created_at).seconds in (limit_s - 1, limit_s)
    assert by_run(unfinished(world)) == ({} if overlap == "forbid" else {2: at_once})


async def test_a_task_counts_as_failed_only_when_it_has_stopped(world):
    world.agents.works_s, world.agents.stops_s = 10_000, 10
    await job(world, {TIME_LIMIT: "1m"})
    await asyncio.sleep(65)
    [task] = world.tasks()
    assert (task.status.state, task.desired_state) == (TaskState.RUNNING, TaskState.SHUTDOWN)
    await asyncio.sleep(600)
    [task] = world.tasks()
    assert task.status.state is TaskState.FAILED
    assert task.status.err == "the run has reached its time limit of 1m"


async def test_a_run_that_ends_in_time_stays_a_success(world):
    await job(world, {TIME_LIMIT: "1m"}, EVERYWHERE)
    await asyncio.sleep(600)
    await world.put(build.node("n4"))
    await asyncio.sleep(5)
    assert [task.status.state for task in world.tasks()] == [TaskState.COMPLETE] * 3


async def test_a_backup_has_the_limits_of_a_job(world):
    template = replace(build.service("restic", labels={TIME_LIMIT: "1h"}).spec, mode=ONE)
    spec = backup_job_spec(
        build.service("db", labels={"shoal.backup": "@hourly"}), template, ["n1"]
    )
    assert spec.labels[TIME_LIMIT] == "1h"
    world.agents.fails = {"web:1": TaskState.FAILED}
    service = await world.services.create(spec)
    await asyncio.sleep(3600 + 60)
    assert by_run(world.tasks())[0] == 3
    shown = world.services.with_defaults(service).spec.task_template.restart_policy
    assert shown.max_attempts == 2


async def test_who_may_set_a_time_limit(world):
    assert list(service_violations(build.service("work", labels={TIME_LIMIT: "1m"}).spec)) == []
    with pytest.raises(Invalid, match="time_limit is for jobs"):
        await world.create(labels={TIME_LIMIT: "1m"})
    with pytest.raises(Invalid, match="is not a duration"):
        await job(world, {TIME_LIMIT: "soon"})
