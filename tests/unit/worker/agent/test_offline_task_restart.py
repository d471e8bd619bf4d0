"""Tests which tasks a node restarts without a leader, and what it tells the next one."""

import asyncio
import contextlib
import random
import shutil
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from common.model.base import Version
from common.model.task import (
    SECOND,
    PortConfig,
    RestartPolicy,
    TaskState,
    TaskStatus,
    VolumeAttachment,
)
from common.protocol.dispatcher import Assign
from tests.support import build
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fakes.memory_proposer import LoopClock
from worker.agent.node_tasks import NodeTasks
from worker.agent.offline_task_restart import restart_delay_s


def task_with(**policy):
    spec = build.task_spec(restart=RestartPolicy(**policy))
    return build.task(node="a", state=TaskState.ASSIGNED, spec=spec)


@contextlib.asynccontextmanager
async def node(directory, task, has_leader=lambda: False, evictions=None):
    engine = FakeEngine(random.Random(1))
    tasks = NodeTasks(
        engine,
        directory / "db",
        LoopClock(),
        "boot",
        4,
        gate=engine,
        has_leader=has_leader,
        evictions=evictions,
    )
    async with asyncio.TaskGroup() as group:
        await tasks.resume_stored_tasks(group)
        tasks.apply_assignment(Assign(sequence=1, tasks=(task,)))
        await asyncio.sleep(1)
        yield engine, tasks
        await tasks.remove_all()
    await tasks.close()


@pytest.mark.parametrize(
    ("task", "code", "restarts"),
    [
        (task_with(), 0, 4),
        (task_with(condition="none"), 1, 0),
        (task_with(condition="on-failure"), 0, 0),
        (task_with(condition="on-failure"), 1, 4),
        (task_with(delay=15 * SECOND), 1, 2),
        (task_with(max_attempts=2), 1, 2),
        (task_with(max_attempts=2, window=10 * SECOND), 1, 4),
        (
            replace(task_with(), desired_state=TaskState.COMPLETE, job_iteration=Version(index=1)),
            1,
            0,
        ),
    ],
)
async def test_the_restart_policy_applies_without_a_leader(tmp_path, task, code, restarts):
    async with node(tmp_path, task) as (engine, _):
        for _ in range(4):
            if engine.container_state(task.id).is_live:
                engine.exit(task.id, code)
            await asyncio.sleep(10)
        assert len(engine.started) == 1 + restarts


class Holds:
    """A node that has stopped an earlier process of the task, and has made `paths` read-only."""

    def __init__(self, *paths):
        self.paths = paths

    async def take_eviction(self, task_id):
        return False

    def banned_paths(self, task):
        return self.paths


SITE = replace(task_with(condition="none"), ports=(PortConfig(target_port=80),))


@pytest.mark.parametrize(
    ("task", "path", "code", "restarts"),
    [
        pytest.param(SITE, "/uploads", 1, True, id="site"),
        (task_with(condition="on-failure", max_attempts=3), "/uploads", 1, True),
        (task_with(), "/", 1, True),
        (task_with(), "/", 0, True),
        (task_with(), "/uploads", 1, False),  # the leader replaces it, and nothing is lost
        (task_with(condition="on-failure"), "/", 0, False),
        (task_with(condition="none"), "/", 1, False),
    ],
)
async def test_an_exit_while_read_only_is_not_the_end(tmp_path, task, path, code, restarts):
    async with node(tmp_path, task, lambda: True, Holds(path)) as (engine, _):
        for _ in range(60):
            if engine.container_state(task.id).is_live:
                engine.exit(task.id, code)
            await asyncio.sleep(1)
    assert len(engine.started) in (range(10, 14) if restarts else (1,))


async def test_the_policy_applies_again_once_the_task_has_started_writable(tmp_path):
    holds = Holds("/uploads")
    async with node(tmp_path, SITE, lambda: True, holds) as (engine, _):
        engine.change(SITE.id, health="unhealthy")
        await asyncio.sleep(30)
        assert len(engine.started) == 2
        holds.paths = ()
        for _ in range(2):
            engine.exit(SITE.id, 1)
            await asyncio.sleep(30)
            assert len(engine.started) == 3


def test_a_task_with_a_cluster_volume_waits_for_the_leader():
    task = replace(task_with(), volumes=(VolumeAttachment(id="v", source="v", target="/v"),))
    assert restart_delay_s(task, TaskState.FAILED, ()) is None


@pytest.mark.parametrize(("volume", "starts"), [("plain", 2), ("nfs", 1)])
async def test_a_task_on_a_file_server_waits_for_the_leader(tmp_path, volume, starts):
    task = task_with()
    async with node(tmp_path, task) as (engine, _):
        engine.mounted[task.id], engine.remote_volumes = {volume}, {"nfs"}
        engine.exit(task.id, 1)
        await asyncio.sleep(60)
        assert len(engine.started) == starts


async def test_an_end_that_no_leader_has_stored_is_taken_back(tmp_path):
    task, leaders = task_with(), ["m1"]
    async with node(tmp_path, task, lambda: bool(leaders)) as (engine, tasks):
        engine.change(task.id, health="unhealthy")
        await asyncio.sleep(60)
        assert tasks.reporter.next_report().updates[0].status.state is TaskState.FAILED
        leaders.clear()
        await asyncio.sleep(6)
        tasks.reporter.begin_session()
        status = tasks.reporter.next_report().updates[0].status
        assert (status.state, status.err) == (TaskState.RUNNING, "")
        assert status.container_status.pid == engine.container_state(task.id).pid


async def test_a_restarted_task_stops_if_the_leader_had_stored_its_end(tmp_path):
    task = task_with()
    async with node(tmp_path, task) as (engine, tasks):
        engine.exit(task.id, 1)
        await asyncio.sleep(6)
        assert engine.container_state(task.id).is_live
        failed = TaskStatus(state=TaskState.FAILED)
        ended = replace(task, status=failed, desired_state=TaskState.SHUTDOWN)
        tasks.apply_assignment(Assign(sequence=2, tasks=(ended,)))
        await asyncio.sleep(60)
        assert not engine.container_state(task.id).is_live


async def test_a_task_that_was_stopped_for_good_outlasts_a_power_cut_and_a_leader(tmp_path):
    task, disk = task_with(), tmp_path / "after"
    async with node(tmp_path, task) as (engine, tasks):
        await tasks.stop_for_good([task.id])
        assert not engine.container_state(task.id).is_live
        disk.mkdir()
        shutil.copy(tmp_path / "db", disk)  # without the write-ahead log, which is not synced
        await asyncio.sleep(60)
        assert len(engine.started) == 1
    async with node(disk, task) as (engine, _):  # the leader has not heard of the stop
        await asyncio.sleep(60)
        assert not engine.started


@pytest.mark.parametrize("task", [SITE, task_with(max_attempts=1)])
async def test_an_eviction_costs_no_restart_of_a_policy(tmp_path, task):
    holds = Holds()
    holds.take_eviction = AsyncMock(return_value=True)
    async with node(tmp_path, task, lambda: True, holds) as (engine, _):
        for _ in range(3):
            if engine.container_state(task.id).is_live:
                engine.exit(task.id, 137)
            await asyncio.sleep(1)
    assert len(engine.started) == 4
