"""Tests tasks whose container does not stop or cannot be removed."""

import asyncio
import errno
import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.model.base import Annotations
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.timeouts import WORK_S
from common.reason_codes import Reason
from tests.support import build
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fakes.memory_proposer import LoopClock
from worker.agent import not_listening_status
from worker.agent.task_manager import TaskManager, remove_orphaned_container
from worker.agent.volume_fence import VolumeFence
from worker.engine.concurrency_limit import ConcurrencyLimit
from worker.proxy.http_status_check import BadResponse

TASK = build.task(state=TaskState.ASSIGNED)


class FailingEngine(FakeEngine):
    """A container engine that fails a few times before it stops or removes a container."""

    def __init__(self) -> None:
        super().__init__(random.Random(1))
        self.failures = 0

    def _fail(self) -> None:
        if self.failures:
            self.failures -= 1
            raise Unavailable("a process hangs in the kernel")

    async def stop(self, task: Task) -> None:
        self._fail()
        await super().stop(task)

    async def remove(self, task_id: str) -> None:
        self._fail()
        await super().remove(task_id)


@asynccontextmanager
async def run_task(
    engine: FailingEngine,
    statuses: list[TaskStatus],
    until: TaskState = TaskState.RUNNING,
    task: Task = TASK,
) -> AsyncIterator[TaskManager]:
    """Start a task, and check at the end that nothing of it remains."""
    may_start = asyncio.Event()
    may_start.set()
    task_manager = TaskManager(
        task,
        TASK.status,
        engine,
        ConcurrencyLimit(WORK_S),
        LoopClock(),
        lambda _, status: statuses.append(status),
        may_start=may_start,
        fence=VolumeFence(engine, lambda _: None),
        gate=engine,
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(task_manager.run())
        await asyncio.sleep(1)
        assert statuses[-1].state is until
        yield task_manager
        task_manager.remove()
    assert engine.container_state(TASK.id) is None


async def test_a_task_stays_running_until_its_container_has_stopped() -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    async with run_task(engine, statuses) as task_manager:
        engine.failures = 5
        task_manager.update(replace(TASK, desired_state=TaskState.SHUTDOWN))
        while engine.failures:
            assert statuses[-1].state is TaskState.RUNNING
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        assert statuses[-1].state is TaskState.SHUTDOWN


async def test_a_task_fails_if_its_container_is_removed() -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    async with run_task(engine, statuses):
        await engine.remove(TASK.id)
        await asyncio.sleep(1)
        assert (statuses[-1].state, statuses[-1].err) == (
            TaskState.FAILED,
            "task: the container has vanished",
        )


async def test_the_timeout_of_a_file_server_is_not_reported_as_a_container_that_hangs() -> None:
    class Engine(FakeEngine):
        async def create(self, task: Task) -> None:
            raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT), "/srv/data")

    may_start, statuses = asyncio.Event(), list[TaskStatus]()
    may_start.set()
    engine = Engine(random.Random(1))
    manager = TaskManager(
        TASK,
        TASK.status,
        engine,
        ConcurrencyLimit(WORK_S),
        LoopClock(),
        lambda _, status: statuses.append(status),
        may_start=may_start,
        fence=VolumeFence(engine, lambda _: None),
        gate=engine,
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(manager.run())
        await asyncio.sleep(1)
        manager.remove()
    assert statuses[-1].state is TaskState.REJECTED
    assert statuses[-1].err.endswith("Connection timed out: '/srv/data'")


async def test_a_failed_removal_of_a_container_is_repeated() -> None:
    engine = FailingEngine()
    async with run_task(engine, []):
        engine.failures = 9
    await engine.create(TASK)
    engine.failures = 9
    await remove_orphaned_container(TASK.id, engine)
    assert engine.container_state(TASK.id) is None


async def test_a_failed_health_check_is_reported_with_its_output() -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    async with run_task(engine, statuses):
        engine.change(TASK.id, health="unhealthy", failed_check="connection refused")
        await asyncio.sleep(1)
        assert statuses[-1].state is TaskState.FAILED
        assert statuses[-1].err == "task: unhealthy container: connection refused"


@pytest.mark.parametrize(
    ("wait_s", "message"), [(90, not_listening_status.WAITING), (900, not_listening_status.OVERDUE)]
)
async def test_a_task_runs_once_its_routed_port_is_open_however_late(wait_s, message) -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    engine.closed_port = "closed"
    async with run_task(engine, statuses, until=TaskState.STARTING):
        await asyncio.sleep(wait_s)
        assert (statuses[-1].state, statuses[-1].message) == (TaskState.STARTING, message)
        assert len(statuses) < 10
        engine.closed_port = ""
        await asyncio.sleep(2)
        assert (statuses[-1].state, statuses[-1].err, engine.stopped) == (TaskState.RUNNING, "", [])


@pytest.mark.parametrize(
    ("bad", "wait_s", "reason"),
    [
        (BadResponse("bad", 500), 20, Reason.AWAITING_RESPONSE),
        (BadResponse("bad", 500), 40, Reason.BAD_RESPONSE),
        (BadResponse("bad", 503), 50, Reason.AWAITING_RESPONSE),
        (BadResponse("bad", 0), 900, Reason.BAD_RESPONSE),
        (BadResponse("bad", 503, is_maintenance=True), 10, Reason.AWAITING_RESPONSE),
    ],
)
async def test_a_task_with_bad_responses_runs_only_after_a_good_one(bad, wait_s, reason) -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    engine.bad_response, engine.health = bad, "healthy"
    task = replace(TASK, service_annotations=Annotations(labels={"shoal.route": "a.test:80"}))
    async with run_task(engine, statuses, task=task, until=TaskState.STARTING):
        await asyncio.sleep(wait_s)
        engine.bad_response = Unavailable("the proxy restarts")
        await asyncio.sleep(30)
        assert (statuses[-1].state, statuses[-1].reason) == (TaskState.STARTING, reason)
        assert len(statuses) < 10
        engine.bad_response = bad if bad.is_maintenance else None
        await asyncio.sleep(30)
        assert (statuses[-1].state, statuses[-1].err) == (TaskState.RUNNING, "")


async def test_a_health_check_replaces_the_wait_for_the_port() -> None:
    engine = FailingEngine()
    engine.closed_port, engine.health = "closed", "healthy"
    async with run_task(engine, [], until=TaskState.RUNNING):
        pass


async def test_a_task_that_runs_reports_a_new_address_even_with_a_closed_port() -> None:
    engine, statuses = FailingEngine(), list[TaskStatus]()
    async with run_task(engine, statuses):
        engine.closed_port = "closed"
        engine.change(TASK.id, node_address="10.192.0.99")
        await asyncio.sleep(1)
        assert (statuses[-1].state, statuses[-1].node_address) == (TaskState.RUNNING, "10.192.0.99")


@pytest.mark.parametrize("stored", [TaskState.READY, TaskState.RUNNING])
async def test_a_completed_job_is_not_repeated_if_a_power_cut_took_its_last_status(stored) -> None:
    engine, may_start = FailingEngine(), asyncio.Event()
    job = replace(TASK, desired_state=TaskState.COMPLETE)
    await engine.create(job)
    engine.change(job.id, state="exited")
    manager = TaskManager(
        job,
        replace(job.status, state=stored, boot_id="old"),
        engine,
        ConcurrencyLimit(WORK_S),
        LoopClock(),
        lambda *_: None,
        may_start=may_start,
        fence=VolumeFence(engine, lambda _: None),
        gate=engine,
        boot_id="new",
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(manager.run())
        await asyncio.sleep(1)
        manager.update(replace(job, status=replace(manager.status, state=TaskState.COMPLETE)))
        may_start.set()
        await asyncio.sleep(1)
        manager.remove()
    assert (engine.started, manager.status.state) == ([], TaskState.COMPLETE)


async def test_the_api_socket_of_a_task_without_a_container_is_closed() -> None:
    sockets = set[str]()

    class Engine(FailingEngine):
        async def create(self, task: Task) -> None:
            sockets.add(task.id)
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), "/srv/data")

        async def remove(self, task_id: str) -> None:
            sockets.remove(task_id)

    async with run_task(Engine(), [], until=TaskState.REJECTED):
        assert sockets
    assert not sockets


@pytest.mark.parametrize("desired", [TaskState.RUNNING, TaskState.SHUTDOWN])
async def test_after_a_reboot_a_log_is_followed_once_the_container_runs_again(desired) -> None:
    engine, may_start = FailingEngine(), asyncio.Event()
    await engine.create(TASK)
    engine.change(TASK.id, state="exited")
    manager = TaskManager(
        TASK,
        replace(TASK.status, state=TaskState.RUNNING, boot_id="old"),
        engine,
        ConcurrencyLimit(WORK_S),
        LoopClock(),
        lambda *_: None,
        may_start=may_start,
        fence=VolumeFence(engine, lambda _: None),
        gate=engine,
        boot_id="new",
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(manager.run())
        await asyncio.sleep(1)
        manager.update(replace(TASK, desired_state=desired))
        may_start.set()
        assert await manager.wait_started()
        seen = engine.container_state(TASK.id)
        manager.remove()
    assert seen.is_live is desired.to_run


@pytest.mark.parametrize(
    ("state", "reason", "boot_id", "starts_again"),
    [
        pytest.param(TaskState.RUNNING, Reason.NONE, "now", False, id="it has crashed"),
        pytest.param(TaskState.STARTING, Reason.AWAITING_HEALTH, "now", False, id="at its start"),
        pytest.param(TaskState.RUNNING, Reason.NONE, "", False, id="no boot id was reported"),
        pytest.param(TaskState.RUNNING, Reason.NONE, "earlier", True, id="a reboot"),
        pytest.param(TaskState.STARTING, Reason.AWAITING_FILES, "now", True, id="for new files"),
        pytest.param(TaskState.STARTING, Reason.AWAITING_OWNER, "now", True, id="for its owner"),
    ],
)
async def test_a_new_daemon_starts_an_ended_container_only_if_it_has_not_failed(
    state, reason, boot_id, starts_again
) -> None:
    engine, may_start = FailingEngine(), asyncio.Event()
    may_start.set()
    await engine.create(TASK)
    engine.exit(TASK.id, 143)
    manager = TaskManager(
        TASK,
        replace(TASK.status, state=state, reason_code=reason.value, boot_id=boot_id),
        engine,
        ConcurrencyLimit(WORK_S),
        LoopClock(),
        lambda *_: None,
        may_start=may_start,
        fence=VolumeFence(engine, lambda _: None),
        gate=engine,
        boot_id="now",
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(manager.run())
        await asyncio.sleep(1)
        found = manager.status.state
        manager.remove()
    assert found is (TaskState.RUNNING if starts_again else TaskState.FAILED)
    assert engine.started == [TASK.id] * starts_again
