"""Tests restart policies and health checks with the whole engine, without a kernel."""

import asyncio
import errno
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from common.errors import Unavailable
from common.health.health_rules import AWAITED, COMPOSE, LATE_CHECK_LABEL
from common.model.container import ContainerCreate, HostConfig, RestartPolicy
from common.model.mounts import Mount
from common.model.node import NodeDescription
from common.model.task import (
    SECOND,
    ContainerSpec,
    HealthConfig,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from tests.support.fakes.fake_shim import Kept, NoNetworks, fake_engine
from worker.agent.container_config import container_create_args
from worker.backups.restore_test_container import restore_test_config
from worker.engine.concurrency_limit import ConcurrencyLimit
from worker.engine.engine import Engine
from worker.engine.logs.container_logs import LogQuery
from worker.engine.model.container import Container
from worker.engine.model.record_recovery import TASK_LABEL
from worker.runtime.shim_client import ShimError


@pytest.fixture
def shim() -> Kept:
    return Kept()


@pytest.fixture(autouse=True)
def load(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Set the machine's load average that the engine sees."""
    load = [0.0] * 3
    monkeypatch.setattr("os.getloadavg", lambda: load)
    return load


@pytest.fixture
async def engine(
    tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Engine]:
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    yield engine
    await engine.close()


def body(policy: str = "", retries: int = 0, **fields: Any) -> ContainerCreate:
    rule = RestartPolicy(name=policy, maximum_retry_count=retries)
    host = HostConfig(restart_policy=rule, security_opt=("seccomp=unconfined",))
    return ContainerCreate(image="img", host_config=host, **fields)


async def run_container(
    engine: Engine, policy: str = "", retries: int = 0, **fields: Any
) -> Container:
    ref = await engine.create(body(policy, retries, **fields))
    await engine.start(ref)
    return engine.find(ref)


def pauses(shim: Kept, ran_s: float) -> list[float]:
    """Return the times between each end and the next start."""
    times = [at for at, _ in shim.starts]
    return [round(b - a - ran_s, 3) for a, b in itertools.pairwise(times)]


async def test_the_restart_delay_doubles_up_to_a_minute(engine: Engine, shim: Kept) -> None:
    shim.lifetime = (1.0, 1)
    container = await run_container(engine, "always")
    await container.wait_until(lambda c: c.current.restart_count >= 12)
    assert pauses(shim, 1.0) == [
        0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2, 60.0, 60.0,
    ]  # fmt: skip


async def test_the_restart_delay_is_reset_after_ten_seconds_of_running(
    engine: Engine, shim: Kept
) -> None:
    shim.lifetime = (1.0, 0)
    container = await run_container(engine, "unless-stopped")
    await container.wait_until(lambda c: c.current.restart_count >= 4)
    shim.lifetime = (9.9, 0)  # this applies from the next start
    await container.wait_until(lambda c: c.current.restart_count >= 5)
    shim.lifetime = (10.0, 0)
    await container.wait_until(lambda c: c.current.restart_count >= 7)
    times = [at for at, _ in shim.starts]
    assert round(times[6] - times[5] - 9.9, 3) == 3.2
    assert round(times[7] - times[6] - 10.0, 3) == 0.1


async def test_on_failure_stops_after_the_set_retries_and_after_a_success(
    engine: Engine, shim: Kept
) -> None:
    shim.lifetime = (1.0, 3)
    failing = await run_container(engine, "on-failure", 3)
    await failing.wait_until(lambda c: c.state == "exited")
    assert (failing.current.restart_count, failing.exit_code) == (3, 3)
    assert pauses(shim, 1.0) == [0.1, 0.2, 0.4]
    shim.lifetime = (1.0, 0)
    succeeding = await run_container(engine, "on-failure")
    await succeeding.wait_until(lambda c: c.state == "exited")
    assert succeeding.current.restart_count == 0


async def test_a_container_that_the_user_stopped_does_not_restart(
    engine: Engine, shim: Kept
) -> None:
    shim.lifetime = (1.0, 1)
    container = await run_container(engine, "always")
    await container.wait_until(lambda c: c.current.restart_count >= 8)
    await container.wait_until(lambda c: c.state == "restarting")
    await engine.stop(container.id)
    assert container.state == "exited"
    count = len(shim.starts)
    await asyncio.sleep(3600)
    assert len(shim.starts) == count
    shim.lifetime = None
    await engine.start(container.id)
    await engine.stop(container.id)  # the fake process ends at once at any signal
    await asyncio.sleep(3600)
    assert container.state == "exited"


async def test_a_start_by_the_user_allows_all_retries_again(engine: Engine, shim: Kept) -> None:
    shim.lifetime = (1.0, 3)
    container = await run_container(engine, "on-failure", 2)
    await container.wait_until(lambda c: c.state == "exited")
    await engine.start(container.id)
    await container.wait_until(lambda c: c.state == "exited")
    assert (container.current.restart_count, len(shim.starts)) == (2, 6)


@pytest.mark.parametrize("code", [0, 137])
async def test_containers_that_ended_without_the_daemon_restart_by_policy(
    tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """After a restart, the daemon starts containers again that ended while it was away.

    Containers that the user stopped are started only with the policy `always`. A job that has
    finished does not run twice.
    """
    before = fake_engine(tmp_path, shim, monkeypatch)
    await before.open()
    names = {}
    for policy in ("no", "on-failure", "unless-stopped", "always"):
        for stopped in (False, True):
            container = await run_container(before, policy)
            names[container.id] = (policy, stopped)
            if stopped:
                await before.stop(container.id)
    alive = await run_container(before, "no")
    await before.close()
    for name in list(shim.running):
        if name != alive.id:
            shim.end(name, code)
    shim.starts.clear()
    after = fake_engine(tmp_path, shim, monkeypatch)
    await after.open()
    await asyncio.sleep(60)
    started = {names[name] for _, name in shim.starts}
    expected = {("unless-stopped", False), ("always", False), ("always", True)}
    assert started == expected | ({("on-failure", False)} if code else set())
    assert {names.get(c.id) for c in after.list()} == started | {None}
    assert after.find(alive.id).state == "running"
    assert len(shim.starts) == len(started)
    await after.close()


async def test_a_new_daemon_starts_a_container_that_waited_for_its_restart(
    tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    shim.lifetime = (1.0, 1)
    before = fake_engine(tmp_path, shim, monkeypatch)
    await before.open()
    container = await run_container(before, "always")
    await container.wait_until(lambda c: c.current.restart_count >= 9)
    await container.wait_until(lambda c: c.state == "restarting")
    await before.close()
    count = len(shim.starts)
    after = fake_engine(tmp_path, shim, monkeypatch)
    await after.open()
    await after.wait_for(container.id, lambda c: c.state == "running")
    assert len(shim.starts) == count + 1
    await after.close()


async def test_a_restart_waits_until_the_managers_can_be_reached(
    tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A manager must assign the container's address on an overlay network first."""
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    container = await run_container(engine, "always")
    open_sandbox, missing = NoNetworks.open_sandbox, True

    async def refused(self: NoNetworks, *asked: Any) -> Any:
        if missing:
            raise Unavailable("the cluster's managers cannot be reached")
        return await open_sandbox(self, *asked)

    monkeypatch.setattr(NoNetworks, "open_sandbox", refused)
    shim.end(container.id, 1)
    await container.wait_until(lambda c: c.state == "restarting")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(30):
            await engine.wait(container.id)
    assert (container.state, len(shim.starts)) == ("restarting", 1)
    await engine.close()
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    await asyncio.sleep(30)
    assert (engine.find(container.id).state, len(shim.starts)) == ("restarting", 1)
    missing = False
    await engine.wait_for(container.id, lambda c: c.state == "running")
    missing = True
    shim.end(container.id, 1)
    await asyncio.sleep(30)
    await engine.stop(container.id)
    missing = False
    await asyncio.sleep(100)
    assert (engine.find(container.id).state, len(shim.starts)) == ("exited", 2)
    await engine.close()


async def test_a_container_restarts_if_its_old_sandbox_cannot_be_removed(
    engine: Engine, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    container = await run_container(engine, "always")
    open_sandbox, failures = NoNetworks.open_sandbox, 3

    async def refused(self: NoNetworks, id: str) -> None:
        raise Unavailable(f"cannot remove the sandbox of {id[:12]}: Device or resource busy")

    async def sometimes(self: NoNetworks, *asked: Any) -> Any:
        nonlocal failures
        failures -= 1
        if failures >= 0:
            raise Unavailable("the network is not known")
        return await open_sandbox(self, *asked)

    monkeypatch.setattr(NoNetworks, "close_sandbox", refused)
    monkeypatch.setattr(NoNetworks, "open_sandbox", sometimes)
    shim.end(container.id, 1)
    await asyncio.sleep(30)
    assert (container.state, len(shim.starts)) == ("running", 2)


async def test_a_container_restarts_when_the_disk_is_not_full_any_more(
    engine: Engine, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    container = await run_container(engine, "always")

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(engine._bundles, "write_bundle", refuse)
        shim.end(container.id, 1)
        await asyncio.sleep(30)
        assert (container.state, container.error[-23:]) == ("restarting", "No space left on device")
    await asyncio.sleep(30)
    assert (container.state, len(shim.starts)) == ("running", 2)


async def test_a_container_restarts_after_the_one_whose_processes_it_shares(
    engine: Engine, shim: Kept
) -> None:
    """When the first process of a PID namespace ends, all others in the namespace end, too."""
    first = await run_container(engine, "always")
    always, shared = RestartPolicy(name="always"), f"container:{first.id}"
    host = HostConfig(restart_policy=always, pid_mode=shared, security_opt=("seccomp=unconfined",))
    second = engine.find(await engine.create(ContainerCreate(image="img", host_config=host)))
    await engine.start(second.id)
    for container in (second, first):
        shim.end(container.id, 137)
    await asyncio.sleep(30)
    assert (first.state, second.state) == ("running", "running")


async def test_waiting_for_a_container_ends_if_its_restart_is_cancelled(
    engine: Engine, shim: Kept
) -> None:
    shim.lifetime = (0.0, 3)
    container = await run_container(engine, "always")
    await container.wait_until(lambda c: c.state == "restarting" and c.current.restart_count > 4)
    async with asyncio.timeout(1), asyncio.TaskGroup() as group:
        waiting = group.create_task(engine.wait(container.id))
        await asyncio.sleep(0)
        await engine.stop(container.id)
    assert waiting.result() == 3


@pytest.mark.parametrize("fails", [False, True])
async def test_following_the_log_ends_if_a_container_does_not_restart(
    engine: Engine, shim: Kept, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    container = await run_container(engine, "always")
    shim.end(container.id, 1)
    await container.wait_until(lambda c: c.state == "restarting")
    if fails:
        monkeypatch.setattr(shim, "start", failing_start)
    async with asyncio.timeout(5), asyncio.TaskGroup() as group:
        group.create_task(followed(engine, container))
        await asyncio.sleep(0.01)
        if not fails:
            await engine.stop(container.id)
    assert container.state == "exited"


def failing_start(container: str) -> None:
    raise ShimError("no such program", 127)


async def followed(engine: Engine, container: Container) -> None:
    async for _ in engine.streams.logs(container.id, LogQuery(follow=True, restarts=True)):
        pass


class Probes:
    """Takes the place of exec: each health check takes `took_s` seconds, and returns `good`."""

    def __init__(self, engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
        self.good, self.took_s, self.at = True, 0.0, list[float]()
        self.listens = True
        monkeypatch.setattr(engine.execs, "run_and_capture", self._run)
        monkeypatch.setattr("worker.engine.health.listens_beyond_loopback", self._listens)

    async def _listens(self, container: Container) -> bool:
        return self.listens

    async def _run(
        self, container: Container, command: tuple[str, ...], timeout_s: float, limit: int
    ) -> tuple[int | None, bytes]:
        self.at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(min(self.took_s, timeout_s))
        if self.took_s > timeout_s:
            return None, b"slow"
        return (0 if self.good else 1), b"words"


CHECK = HealthConfig(test=("CMD", "ok"), interval=10 * SECOND, timeout=3 * SECOND, retries=2)


async def test_health_follows_the_results_of_the_checks(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container is healthy within a second, and is then checked at each interval.

    After the set number of failures it is unhealthy, and after one success healthy again. There is
    an event for each change. After a restart, the checks begin again.
    """
    probes, loop = Probes(engine, monkeypatch), asyncio.get_running_loop()
    probes.good = False
    container = await run_container(engine, healthcheck=CHECK)
    begun = loop.time()
    assert container.health == "starting"
    await asyncio.sleep(4.5)
    probes.good = True
    await container.wait_until(lambda c: c.health == "healthy")
    assert loop.time() - begun <= 5.5
    probes.good = False
    healthy = loop.time()
    await container.wait_until(lambda c: c.health == "unhealthy")
    assert loop.time() - healthy == pytest.approx(20.0, abs=0.1)
    assert container.failing_streak == 2
    assert container.probes[-1].exit_code == 1
    probes.good = True
    await container.wait_until(lambda c: c.health == "healthy")
    assert container.failing_streak == 0
    await asyncio.sleep(1000)
    assert len(container.probes) == 5
    probes.good = False
    await engine.restart(container.id)
    assert container.health == "starting"
    health_events = [
        event["Action"]
        async for event in engine.events.subscribe(until_ns=_now_ns(engine))
        if event["Action"].startswith("health")
    ]
    assert health_events == [
        f"health_status: {word}" for word in ("healthy", "unhealthy", "healthy")
    ]


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ({}, [10, 20, 30]),
        ({"start_interval": SECOND}, [10, 20, 30]),  # it applies only within a start period
        ({"start_period": 12 * SECOND}, [5, 10, 15, 25]),
        ({"start_period": 5 * SECOND, "start_interval": 2 * SECOND}, [2, 4, 6, 16, 26]),
    ],
)
async def test_a_database_that_does_not_listen_is_checked_when_docker_would(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, times: dict[str, int], expected: list[int]
) -> None:
    probes = Probes(engine, monkeypatch)
    probes.good = False
    probes.listens = False
    check = HealthConfig(test=("CMD", "ok"), interval=10 * SECOND, retries=9, **times)
    await run_container(engine, healthcheck=check, cmd=("postgres",))
    begun = asyncio.get_running_loop().time()
    await asyncio.sleep(31)
    assert [at - begun for at in probes.at] == pytest.approx(expected, abs=0.1)


async def test_a_database_is_checked_as_soon_as_it_listens(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes = Probes(engine, monkeypatch)
    probes.listens = False
    container = await run_container(engine, healthcheck=CHECK, cmd=("postgres",))
    await asyncio.sleep(2)
    assert probes.at == []
    probes.listens = True
    await asyncio.sleep(0.25)
    assert container.health == "healthy"


@pytest.mark.parametrize(
    ("image", "rule", "health"),
    [
        ("app", "", "healthy"),
        ("app", COMPOSE, "healthy"),
        ("app", AWAITED, "starting"),
        ("postgres", COMPOSE, "starting"),
    ],
)
async def test_a_task_without_a_port_is_checked_at_once_unless_it_may_be_a_database(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, image: str, rule: str, health: str
) -> None:
    Probes(engine, monkeypatch).listens = False
    spec = TaskSpec(container_spec=ContainerSpec(image=image))
    states = {"status": TaskStatus(state=TaskState.NEW), "desired_state": TaskState.RUNNING}
    task = Task(id="t", service_id="s", spec=spec, health_rule=rule, **states)
    labels = container_create_args(task, NodeDescription()).body.labels
    container = await run_container(engine, healthcheck=CHECK, labels=labels)
    await asyncio.sleep(2)
    assert container.health == health


@pytest.mark.parametrize(
    ("change", "exposes_ports", "is_late"),
    [
        ({}, True, True),
        ({"args": ("--verbose",)}, True, True),
        ({}, False, False),
        ({"args": ("worker",)}, True, False),
        ({"mounts": ()}, True, False),
        ({"mounts": (Mount(source="data", target="/data", read_only=True),)}, True, False),
    ],
)
def test_an_image_s_own_server_with_a_volume_waits_for_its_port(change, exposes_ports, is_late):
    fields = {"image": "ledger", "mounts": (Mount(source="data", target="/data"),)} | change
    spec = TaskSpec(container_spec=ContainerSpec(**fields))
    states = {"status": TaskStatus(state=TaskState.NEW), "desired_state": TaskState.RUNNING}
    task = Task(id="t", service_id="s", spec=spec, health_rule=COMPOSE, **states)
    created = container_create_args(task, NodeDescription(), exposes_ports=exposes_ports)
    assert (LATE_CHECK_LABEL in created.body.labels) == is_late


@pytest.mark.parametrize(
    ("fields", "health"),
    [
        ({}, "healthy"),
        ({"labels": {TASK_LABEL: "t"}}, "healthy"),
        ({"labels": {TASK_LABEL: "t", LATE_CHECK_LABEL: ""}}, "starting"),
        ({"labels": {"shoal.stateful": "on"}}, "starting"),
        ({"entrypoint": ("docker-entrypoint.sh",), "cmd": ("mysqld",)}, "starting"),
    ],
)
async def test_only_a_database_and_the_trial_of_its_backup_wait_for_a_port(
    engine: Engine,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    fields: dict[str, Any],
    health: str,
) -> None:
    Probes(engine, monkeypatch).listens = False
    container = await run_container(engine, healthcheck=CHECK, **fields)
    trial = await engine.create(restore_test_config(container.record, tmp_path, (), tmp_path))
    await engine.start(trial)
    await asyncio.sleep(2)
    assert (container.health, engine.find(trial).health) == (health, health)


def _now_ns(engine: Engine) -> int:
    return int(engine._clock.now().timestamp() * 1e9)


async def test_the_health_check_none_turns_checks_off(engine: Engine) -> None:
    assert (await run_container(engine, healthcheck=HealthConfig(test=("NONE",)))).health == ""


async def test_slow_health_checks_fail_but_count_only_after_the_start_period(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A check that takes too long has failed. Failures in the start period do not count.

    A container that starts and answers slowly is checked once in each interval.
    """
    probes, loop = Probes(engine, monkeypatch), asyncio.get_running_loop()
    probes.took_s = 5.0
    slow = HealthConfig(
        test=("CMD", "ok"), interval=10 * SECOND, timeout=3 * SECOND, retries=2,
        start_period=60 * SECOND, start_interval=2 * SECOND,
    )  # fmt: skip
    container = await run_container(engine, healthcheck=slow)
    begun = loop.time()
    await container.wait_until(lambda c: c.health == "unhealthy")
    assert 70 <= loop.time() - begun <= 90
    gaps = [round(b - a - 3.0, 3) for a, b in itertools.pairwise(probes.at)]
    assert gaps == [7.0] * 6 + [10.0]  # a whole interval follows a failure that counts
    assert container.probes[-1].output == "Health check exceeded timeout (3s): slow"
    count = len(probes.at)
    await engine.stop(container.id)
    await asyncio.sleep(1000)
    assert len(probes.at) == count


async def test_the_number_of_simultaneous_health_checks_is_limited(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes = Probes(engine, monkeypatch)
    monkeypatch.setattr(engine._monitors, "_slots", ConcurrencyLimit(1, 3))
    probes.took_s = 0.5
    begun = asyncio.get_running_loop().time()
    containers = [await run_container(engine, healthcheck=CHECK) for _ in range(9)]
    for container in containers:
        await container.wait_until(lambda c: c.health == "healthy")
    assert [at - begun for at in probes.at] == [0, 0, 0, 0.5, 0.5, 0.5, 1, 1, 1]


async def test_after_a_power_cut_containers_start_a_few_at_a_time(
    tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = fake_engine(tmp_path, shim, monkeypatch)
    await before.open()
    for _ in range(9):
        await run_container(before, "always")
    await before.close()
    for name in list(shim.running):
        shim.end(name, 137)
    shim.starts.clear()
    open_sandbox = NoNetworks.open_sandbox

    async def slow(self: NoNetworks, *asked: Any) -> Any:
        await asyncio.sleep(0.5)
        return await open_sandbox(self, *asked)

    monkeypatch.setattr(NoNetworks, "open_sandbox", slow)
    after = fake_engine(tmp_path, shim, monkeypatch)
    monkeypatch.setattr(after._recovery, "_starts", ConcurrencyLimit(5, 3))
    begun = asyncio.get_running_loop().time()
    await after.open()
    await asyncio.sleep(60)
    assert [at - begun for at, _ in shim.starts] == [0.5] * 3 + [1.0] * 3 + [1.5] * 3
    await after.close()


async def test_health_checks_have_more_time_on_an_overloaded_node(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, load: list[float]
) -> None:
    """On other nodes, a check fails after exactly the timeout in its settings."""
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    probes = Probes(engine, monkeypatch)
    probes.took_s = 5.0
    container = await run_container(engine, healthcheck=CHECK)
    await container.wait_until(lambda c: c.health == "unhealthy")
    load[0] = 4.0  # two processes for each CPU
    await container.wait_until(lambda c: c.health == "healthy")
    probes.took_s = 7.0
    await container.wait_until(lambda c: c.health == "unhealthy")
    assert container.probes[-1].output == "Health check exceeded timeout (6s): slow"


@pytest.mark.parametrize("auto_remove", [False, True])
async def test_inspect_waits_until_a_restarted_container_runs_again(
    engine: Engine, shim: Kept, auto_remove: bool
) -> None:
    """Compose inspects a container as soon as it has ended, and gives up if it does not run."""
    host = HostConfig(auto_remove=auto_remove, security_opt=("seccomp=unconfined",))
    ref = await engine.create(ContainerCreate(image="img", host_config=host))
    await engine.start(ref)
    container = engine.find(ref)
    async with asyncio.TaskGroup() as group:
        restart = group.create_task(engine.restart(ref))
        await container.wait_until(lambda one: not one.has_process)
        restart.cancel()  # as if the client had disconnected
    assert (await engine.wait_until_restarted(ref)).state == "running"
    assert len(shim.starts) == 2


@pytest.mark.parametrize("mode", ["host", "none"])
async def test_network_modes_host_and_none_show_the_id_of_their_network(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    """Prometheus finds no labels for a container if the id of its network is unknown."""
    monkeypatch.setattr(NoNetworks, "inspect", lambda self, name: {"Id": f"id of {name}"})
    host = HostConfig(network_mode=mode, security_opt=("seccomp=unconfined",))
    ref = await engine.create(ContainerCreate(image="img", host_config=host))
    for shown in (engine.inspect(ref), engine.summary(engine.find(ref))):
        assert shown["NetworkSettings"]["Networks"][mode]["NetworkID"] == f"id of {mode}"


@pytest.mark.parametrize("action", ["stop", "kill", "restart"])
async def test_a_paused_container_may_end_before_it_is_thawed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img")))
    await engine.start(container.id)
    container.current.status = "paused"

    def gone(*_: object) -> None:
        raise FileNotFoundError("cgroup")

    monkeypatch.setattr(engine._hierarchy, "freeze", gone)
    # The lock keeps the end from being recorded before the thaw.
    await container.lock.acquire()
    unpause = engine.freezer.unpause

    async def thaw(_: object) -> None:
        try:
            await unpause(container)
        finally:
            container.lock.release()

    monkeypatch.setattr(engine.freezer, "unpause", thaw)
    await getattr(engine, action)(container.id, signal="SIGKILL")
    assert container.state == ("running" if action == "restart" else "exited")
    await engine.close()


@pytest.mark.parametrize("signal", ["SIGKILL", "SIGTERM"])
async def test_kill_ends_a_restart_loop(engine: Engine, shim: Kept, signal: str) -> None:
    container = await run_container(engine, "always")
    shim.end(container.id, 1)
    await container.wait_until(lambda c: c.state == "restarting")
    await engine.kill(container.id, signal)
    await asyncio.sleep(3600)
    assert (container.state, len(shim.starts)) == ("exited", 1)


async def test_a_start_by_the_user_resets_the_restart_delay(engine: Engine, shim: Kept) -> None:
    shim.lifetime = (1.0, 1)
    container = await run_container(engine, "always")
    await container.wait_until(lambda c: c.current.restart_count >= 12 and c.state == "restarting")
    await engine.restart(container.id)
    await container.wait_until(lambda c: c.current.restart_count == 1)
    assert pauses(shim, 1.0)[-1] == 0.1
