"""Tests when a node stops an unhealthy task of a stack from a compose file, and what it reports."""

import asyncio
import itertools
import random

import pytest
from msgspec.structs import replace

from common.health.boot_watch import CpuSample
from common.health.health_rules import COMPOSE, WORKER
from common.health.listening_ports import Listeners
from common.model.base import Version
from common.model.mounts import Mount
from common.model.task import ContainerSpec, PortConfig, TaskState
from common.protocol.timeouts import WORK_S
from common.reason_codes import Reason
from manager.dispatcher.status_updates import store_statuses
from tests.support import build
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from worker.agent.task_manager import TaskManager
from worker.agent.volume_fence import VolumeFence
from worker.engine.concurrency_limit import ConcurrencyLimit

DATABASE = ContainerSpec(image="postgres:17")
UPLOADS = ContainerSpec(image="web", mounts=(Mount(source="uploads", target="/uploads"),))
READER = ContainerSpec(image="web", mounts=(Mount(source="a", target="/a", read_only=True),))
SERVER = ContainerSpec(image="web")


class Node:
    """Runs one task, whose container and last status outlast the daemon."""

    def __init__(self, group):
        self.group = group
        self.engine = FakeEngine(random.Random(1))
        self.engine.health = "starting"
        self.daemon = None

    async def start(self, container, rule=COMPOSE, **fields):
        spec = build.task_spec(container_spec=container)
        self.task = build.task(state=TaskState.ASSIGNED, spec=spec, health_rule=rule, **fields)
        self.status = self.task.status
        await self.start_daemon()

    async def start_daemon(self, boot_id="first"):
        may_start = asyncio.Event()
        may_start.set()
        manager = TaskManager(
            self.task,
            self.status,
            self.engine,
            ConcurrencyLimit(WORK_S),
            LoopClock(),
            lambda _, status: setattr(self, "status", status),
            may_start=may_start,
            fence=VolumeFence(self.engine, lambda _: None),
            gate=self.engine,
            boot_id=boot_id,
        )
        self.daemon = self.group.create_task(manager.run())
        await asyncio.sleep(1)

    async def kill_daemon(self):
        self.daemon.cancel()
        await asyncio.wait([self.daemon])

    async def restart_daemon(self):
        await self.kill_daemon()
        self.engine.change(self.task.id, health="starting")
        await self.start_daemon()

    async def after(self, health, seconds=1):
        """Return the state and the reason when the container has had `health` for so long."""
        self.engine.change(self.task.id, health=health, failed_check="refused")
        await asyncio.sleep(seconds)
        return self.status.state, self.status.reason


@pytest.fixture
async def node():
    async with asyncio.TaskGroup() as group:
        node = Node(group)
        yield node
        await node.kill_daemon()


HEALTHY = TaskState.RUNNING, Reason.HEALTHY
SPARED = TaskState.STARTING, Reason.NEVER_HEALTHY
RECOVERING = TaskState.RUNNING, Reason.FAILING_CHECK
STOPPED = TaskState.FAILED, Reason.UNHEALTHY


@pytest.mark.parametrize("container", [DATABASE, UPLOADS])
async def test_a_task_with_data_goes_on_until_it_is_healthy(node, container):
    await node.start(container)
    assert node.status.reason is Reason.AWAITING_HEALTH
    assert await node.after("unhealthy", 3600) == SPARED
    await node.restart_daemon()
    assert node.status.reason is Reason.NEVER_HEALTHY
    assert await node.after("unhealthy", 3600) == SPARED
    assert await node.after("healthy") == HEALTHY
    assert node.status.err == ""


@pytest.mark.parametrize(
    ("container", "rule", "is_advised"),
    [(SERVER, COMPOSE, True), (READER, COMPOSE, True), (DATABASE, "", False)],
)
async def test_other_tasks_that_never_get_healthy_are_stopped(node, container, rule, is_advised):
    await node.start(container, rule)
    assert await node.after("unhealthy") == STOPPED
    assert ("start_period" in node.status.err) is is_advised
    assert ("healthcheck: {disable: true}" in node.status.err) is is_advised


@pytest.mark.parametrize(
    ("container", "rule"), [(SERVER, COMPOSE), (UPLOADS, COMPOSE), (SERVER, WORKER), (DATABASE, "")]
)
async def test_a_server_that_hangs_is_stopped(node, container, rule):
    await node.start(container, rule)
    assert await node.after("healthy") == HEALTHY
    await node.restart_daemon()
    assert await node.after("unhealthy") == STOPPED


async def test_a_stateful_task_gets_ten_minutes_each_time_whatever_the_daemon_does(node):
    await node.start(DATABASE)
    await node.after("healthy")
    assert await node.after("unhealthy", 590) == RECOVERING
    assert await node.after("healthy") == HEALTHY
    assert await node.after("unhealthy", 300) == RECOVERING
    await node.restart_daemon()
    assert await node.after("unhealthy", 290) == RECOVERING
    await asyncio.sleep(20)
    assert (node.status.state, node.status.reason) == STOPPED


async def test_a_recovery_after_a_reboot_has_no_limit_and_gets_no_requests(node):
    await node.start(DATABASE, node="n1")
    await node.after("healthy")
    store = memory_store()
    await store.update(lambda tx: tx.put(replace(node.task, status=node.status)))
    await node.kill_daemon()
    node.engine.change(node.task.id, state="exited")
    await node.start_daemon(boot_id="second")
    assert await node.after("unhealthy", 3600) == SPARED
    task_id = node.task.id
    await store.update(lambda tx: store_statuses(tx, {task_id: node.status}, {task_id: "n1"}))
    stored = store.view().get(type(node.task), task_id).status
    await store.close()
    assert (stored.reason, stored.is_up) == (Reason.NEVER_HEALTHY, False)
    assert await node.after("healthy") == HEALTHY


async def test_a_worker_runs_although_it_fails_the_check_of_its_image(node):
    await node.start(SERVER, WORKER)
    assert (node.status.state, node.status.reason) == (TaskState.RUNNING, Reason.CHECK_IGNORED)
    await node.restart_daemon()
    assert await node.after("unhealthy", 3600) == (TaskState.RUNNING, Reason.CHECK_IGNORED)


async def test_a_job_that_never_passes_its_own_check_is_judged_by_its_exit_code(node):
    await node.start(SERVER, job_iteration=Version(index=1), desired=TaskState.COMPLETE)
    assert await node.after("unhealthy", 3600) == (TaskState.STARTING, Reason.NONE)
    node.engine.change(node.task.id, state="exited")
    await asyncio.sleep(1)
    assert node.status.state is TaskState.COMPLETE


def boot(node, seconds, share=1.0, *, is_runnable=True, health=""):
    """Let the next container want the CPU for so long, and get `share` of it."""
    clock = asyncio.get_running_loop().time
    began = clock()

    def sample():
        age = clock() - began
        return CpuSample(share * min(age, seconds), is_runnable and age < seconds)

    node.engine.health = health
    node.engine.cpu_use = sample


async def reasons_at(node, *seconds):
    """Return the reasons so long after the container's start, which was a second ago."""
    reasons = []
    for before, second in itertools.pairwise((1, *seconds)):
        await asyncio.sleep(second - before)
        reasons.append(node.status.reason)
    return reasons


async def test_a_quick_start_is_not_reported(node):
    boot(node, 2)
    await node.start(SERVER)
    status = node.status
    await asyncio.sleep(60)
    assert node.status is status


@pytest.mark.parametrize(("share", "is_runnable"), [(1, True), (4, True), (0.2, False), (0, True)])
@pytest.mark.parametrize(
    ("health", "last"), [("", Reason.NONE), ("starting", Reason.CHECK_IGNORED)]
)
async def test_a_boot_is_reported_until_it_ends(node, share, is_runnable, health, last):
    boot(node, 30, share, is_runnable=is_runnable, health=health)
    await node.start(SERVER, WORKER)
    began = node.status.timestamp
    assert await reasons_at(node, 4, 30, 33) == [Reason.BOOTING, Reason.BOOTING, last]
    assert node.status.timestamp == began


@pytest.mark.parametrize(("share", "limit"), [(1, 60), (0.5, 120), (0.01, 180)])
async def test_a_program_that_never_rests_is_busy_later_if_it_is_starved(node, share, limit):
    boot(node, 3600, share)
    await node.start(SERVER)
    assert await reasons_at(node, limit - 1, limit + 4) == [Reason.BOOTING, Reason.BUSY]
    await node.kill_daemon()
    node.task = replace(node.task, desired_state=TaskState.SHUTDOWN)
    await node.start_daemon()
    await asyncio.sleep(30)
    assert (node.status.state, node.status.reason) == (TaskState.SHUTDOWN, Reason.BUSY)


async def test_the_watch_of_a_boot_outlasts_the_daemon(node):
    boot(node, 20)
    await node.start(SERVER)
    await asyncio.sleep(5)
    await node.kill_daemon()
    await node.start_daemon()
    assert await reasons_at(node, 10, 20) == [Reason.BOOTING, Reason.NONE]


async def test_a_passed_check_ends_a_boot(node):
    boot(node, 3600, health="starting")
    await node.start(SERVER, WORKER)
    assert await reasons_at(node, 5) == [Reason.BOOTING]
    assert await node.after("healthy") == HEALTHY
    assert await reasons_at(node, 300) == [Reason.HEALTHY]


async def test_a_server_with_a_published_port_boots_until_it_listens(node):
    boot(node, 3600)
    await node.start(SERVER, ports=(PortConfig(target_port=80),))
    assert await reasons_at(node, 10) == [Reason.BOOTING]
    node.engine.cpu_use = lambda: None
    assert await reasons_at(node, 2) == [Reason.NONE]


async def test_jobs_are_not_watched(node):
    boot(node, 3600)
    await node.start(SERVER, job_iteration=Version(index=1))
    assert await reasons_at(node, 10) == [Reason.NONE]


AWAITING_PORT = TaskState.STARTING, Reason.AWAITING_PORT
RUNNING = TaskState.RUNNING, Reason.NONE


async def start_successor(node, *ports, health="", rule=COMPOSE):
    node.engine.health = health
    node.engine.listening = Listeners()
    await node.start(SERVER, rule, awaited_ports=ports)


@pytest.mark.parametrize(
    ("listeners", "expected"),
    [
        (Listeners((8080, 9100)), RUNNING),
        (Listeners((3000, 9100)), RUNNING),
        (Listeners((9100,), on_loopback=(8080,)), RUNNING),
        (None, RUNNING),
        (Listeners((9100,)), AWAITING_PORT),
        (Listeners((9100,), on_loopback=(3000,)), AWAITING_PORT),
    ],
)
async def test_a_task_waits_for_the_ports_of_its_predecessor(node, listeners, expected):
    await start_successor(node, 8080, 9100)
    assert await node.after("", 30) == AWAITING_PORT
    node.engine.listening = listeners
    assert await node.after("", 2) == expected
    assert await node.after("", 30) == RUNNING
    assert node.status.listening_ports == (listeners and listeners.reachable)


async def test_a_further_port_of_a_successor_is_reported_before_its_update_ends(node):
    await start_successor(node, 8080)
    node.engine.listening = Listeners((8080,))
    assert await node.after("", 1) == RUNNING
    node.engine.listening = Listeners((8080, 9100))
    await node.after("", 3)
    assert node.status.listening_ports == (8080, 9100)


async def test_the_wait_for_a_port_outlasts_the_daemon_but_not_a_passed_check(node):
    await start_successor(node, 8080, health="starting", rule=WORKER)
    await node.restart_daemon()
    assert await node.after("starting", 30) == AWAITING_PORT
    assert await node.after("healthy", 2) == HEALTHY


async def test_a_crash_before_the_port_opens_is_a_failed_start(node):
    await start_successor(node, 8080)
    node.engine.change(node.task.id, state="exited", exit_code=1)
    await asyncio.sleep(2)
    assert (node.status.state, node.status.listening_ports) == (TaskState.FAILED, None)


async def test_ports_are_reported_once_and_without_a_new_time(node):
    await start_successor(node)
    began = node.status
    assert await node.after("", 10) == RUNNING
    assert node.status is began
    node.engine.listening = Listeners((8080,))
    await asyncio.sleep(10)
    reported = node.status
    assert reported == replace(began, listening_ports=(8080,))
    await asyncio.sleep(600)
    node.engine.listening = Listeners((8080, 21000))
    await asyncio.sleep(3600)
    assert node.status is reported


async def test_the_ports_of_a_task_from_an_earlier_release_are_reported(node):
    node.engine.health = ""
    await node.start(SERVER)
    await asyncio.sleep(3600)
    await node.kill_daemon()
    node.engine.listening = Listeners((8080,))
    await node.start_daemon()
    assert node.status.listening_ports == (8080,)
