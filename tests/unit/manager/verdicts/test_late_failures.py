"""Tests when a release whose tasks have crashed after its end counts as recovered."""

import asyncio
import datetime as dt
import itertools

import pytest
from msgspec.structs import replace

from common.model.deployment import FAILED, Deployment, DeploymentStep
from common.model.task import RestartPolicy, TaskState, TaskStatus
from common.reason_codes import Reason
from manager.verdicts import crash_loops, late_failures
from tests.support import build
from tests.support.fakes.memory_proposer import START, LoopClock, memory_store


def at(seconds):
    return START + dt.timedelta(seconds=seconds)


class Release:
    """A release of one service with two replicas, which has ended at second 0."""

    def __init__(self, restart=None):
        self._service = build.service(replicas=2, restart=restart)
        self._numbers = itertools.count()
        self._step = DeploymentStep(
            name="web", is_changed=True, applied_at=START, service_id=self._service.id, revision=1
        )
        self._deployment = Deployment(
            id="release",
            stack="shop",
            number=1,
            state=FAILED,
            steps=(self._step,),
            finished_at=START,
            failed_at=START,
        )
        self._store = memory_store()

    async def deploy(self):
        await self._store.update(lambda tx: tx.put(build.node()))
        await self._store.update(lambda tx: tx.put(self._service))

    async def add_task(self, slot, state=TaskState.RUNNING, **status):
        task = build.task(
            self._service,
            id=f"task-{next(self._numbers)}",
            slot=slot,
            node="node-1",
            desired=TaskState.SHUTDOWN if state.has_ended else TaskState.RUNNING,
            status=TaskStatus(state=state, timestamp=LoopClock().now(), **status),
        )
        await self._store.update(lambda tx: tx.put(task))

    def blame_end(self):
        view = self._store.view()
        return late_failures.blame_end(view, self._deployment, self._step, LoopClock().now())

    def failure(self, now):
        return late_failures.find_failure(self._store.view(), self._deployment, now)


@pytest.fixture
async def release():
    """Return a release whose second replica has crashed repeatedly, each time after 5 s."""
    release = Release()
    await release.deploy()
    for _ in range(crash_loops.CRASHES):
        await release.add_task(2, TaskState.FAILED, ran_s=5)
    return release


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (TaskState.PENDING, Reason.NONE),
        (TaskState.STARTING, Reason.NONE),
        (TaskState.RUNNING, Reason.RESTARTING),
        (TaskState.RUNNING, Reason.NEVER_HEALTHY),
    ],
)
async def test_a_release_does_not_recover_while_one_replica_is_not_up(release, state, reason):
    await release.add_task(1)
    await release.add_task(2, state, reason_code=reason.value)
    assert release.blame_end() is None
    assert release.failure(at(300)).task.slot == 2


async def test_a_release_does_not_recover_without_a_task_that_should_run(release):
    assert release.blame_end() is None


async def test_recovery_counts_from_the_start_of_the_last_replica(release):
    await release.add_task(1)
    await asyncio.sleep(100)
    await release.add_task(2)
    assert release.blame_end() == at(170)
    assert release.failure(at(169)).task.slot == 2
    assert release.failure(at(170)) is None


@pytest.mark.parametrize(("ran_s", "recovery_s"), [(1, 70), (90, 240), (600, 1260), (3600, 1260)])
async def test_recovery_takes_a_minute_and_twice_the_longest_run_of_up_to_ten_minutes(
    release, ran_s, recovery_s
):
    await release.add_task(1, TaskState.FAILED, ran_s=ran_s)
    await release.add_task(1)
    await release.add_task(2)
    assert release.blame_end() == at(recovery_s)


async def test_a_release_does_not_recover_if_a_crashed_replica_is_not_restarted():
    release = Release(RestartPolicy(condition="none"))
    await release.deploy()
    await release.add_task(1)
    await release.add_task(2, TaskState.FAILED, ran_s=5)
    assert release.blame_end() is None
    assert release.failure(at(300)).task.slot == 2


@pytest.mark.parametrize(
    ("crashes", "state", "ran_s", "has_outlived"),
    [
        (1, TaskState.RUNNING, 0, True),
        (1, TaskState.FAILED, 70, True),
        (1, TaskState.PENDING, 0, False),
        (0, TaskState.FAILED, 70, False),  # the history has lost the earlier crashes
    ],
)
def test_only_a_task_that_ran_after_a_known_crash_has_outlived_it(
    crashes, state, ran_s, has_outlived
):
    def task(state, created_s, updated_s, ran_s):
        status = TaskStatus(state=state, timestamp=at(updated_s), ran_s=ran_s)
        made = build.task(service, id=f"task-{created_s}", slot=1, node="node-1", status=status)
        return replace(made, created_at=at(created_s), updated_at=at(updated_s))

    service = build.service()
    tasks = [task(TaskState.FAILED, 0, 5, 5)] * crashes + [task(state, 5, 75, ran_s)]
    assert crash_loops.has_outlived_crashes(service, tasks, at(60)) == has_outlived
