"""Runs the health checks of containers: a command inside the container, repeated regularly.

Failures count as in Docker: a whole interval lies between two checks that count. Before the first
success, a check that began in the first interval or in the start period does not count. While a
container is starting, there are additional checks at shorter intervals, so that a service is used
as soon as it works. Of these, only successes count. For a possible database, they begin when it
listens beyond loopback: before that, a check could find the temporary server of its setup.

Checks must not slow down the containers. So only few begin at the same time on a node, and a long
check can be followed by a longer pause. On an overloaded node, checks get longer timeouts.
Otherwise the node would replace working containers, and become even busier.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.errors import ShoalError, Unavailable
from common.health.health_rules import LATE_CHECK_LABEL
from common.model.mounts import Mount
from common.model.task import SECOND, ContainerSpec, HealthConfig
from common.volumes.service_kind import classify
from worker.background_tasks import BackgroundTasks
from worker.engine.concurrency_limit import ConcurrencyLimit
from worker.engine.exec import ExecManager
from worker.engine.model.container import Container, ContainerRecord, HealthCheckResult
from worker.engine.model.record_recovery import TASK_LABEL
from worker.failure_warnings import PersistentFailures
from worker.network import proc_net_sockets

_INTERVAL, _TIMEOUT, _RETRIES, _START_INTERVAL = 30 * SECOND, 30 * SECOND, 3, 5 * SECOND
_QUICK_S = 1.0  # start interval if the user gave none
_POLL_MIN_S = 0.02  # between two looks at the sockets of a container that has just started
_EARLY_S = 0.002  # the event loop rounds times, so a check may begin this much too early
# The pause after a check should be at least this many times as long as the check.
_PAUSE_RATIO = 4.0
# After this many seconds, a check no longer delays others, because its command may just sleep.
_SLOT_S = 0.05
# On an overloaded node, a check may take at most this many times its timeout.
_TIMEOUT_FACTOR_MAX = 10.0
_KEPT, _OUTPUT = 5, 4096  # results that are kept for each container, and bytes of output in each
_log = logging.getLogger(__name__)


class HealthSettings(NamedTuple):
    """The settings of a health check. Times are in seconds."""

    interval: float
    timeout: float
    start_period: float
    start_interval: float  # interval while the container is starting
    retries: int


def health_settings(config: HealthConfig) -> HealthSettings:
    """Return the settings of a health check, with defaults for what the user left out.

    The defaults are those of Docker, with one exception: if the user gave no start interval,
    checks are more frequent while the container is starting.
    """
    interval = (config.interval or _INTERVAL) / SECOND
    quick = config.start_interval / SECOND or _QUICK_S
    return HealthSettings(
        interval=interval,
        timeout=(config.timeout or _TIMEOUT) / SECOND,
        start_period=config.start_period / SECOND,
        start_interval=min(quick, interval),
        retries=config.retries or _RETRIES,
    )


def docker_delay_s(config: HealthConfig, age_s: float) -> float:
    """Return how long Docker waits before a check of a container that is not healthy yet."""
    if age_s < config.start_period / SECOND:
        return (config.start_interval or _START_INTERVAL) / SECOND
    return (config.interval or _INTERVAL) / SECOND


async def listens_beyond_loopback(container: Container) -> bool:
    """Say whether other containers could connect to a TCP port of `container`."""
    if container.record.network_mode not in ("private", "none"):
        return False  # the sockets may be those of other programs
    directory = Path(f"/proc/{container.pid}/net")
    try:
        servers = await read_in_thread(proc_net_sockets.listening_sockets, directory)
    except OSError:
        return False
    return any(not server.address.is_loopback for server in servers)


class HealthTracker:
    """Decides from the results of the checks whether a container is healthy.

    In all methods, `at` is the time in seconds since the container's checks began.
    """

    def __init__(self, rules: HealthSettings) -> None:
        self._rules = rules
        self._next_counted = rules.interval
        self._pause = 0.0  # seconds that the next check should wait because the last one was long
        self.status = "starting"
        self.streak = 0

    def record_result(self, at: float, good: bool, took: float = 0.0) -> None:
        """Record the result of a check that ended at the time `at` and took `took` seconds.

        A long check is followed by a longer pause. After a failure, this is so only while the
        container is starting. So a container that hangs later becomes unhealthy as soon as with
        Docker.
        """
        self._pause = _PAUSE_RATIO * took if good or self.status == "starting" else 0.0
        if good:
            self.status, self.streak = "healthy", 0
        elif self._counts(at - took, at):
            self.streak += 1
            if self.streak >= self._rules.retries:
                self.status = "unhealthy"

    def _counts(self, began: float, at: float) -> bool:
        """Whether a failed check from `began` to `at` counts. Also updates `_next_counted`."""
        if self.status != "starting":
            return True
        if began + _EARLY_S >= max(self._rules.start_period, self._next_counted):
            self._next_counted = at + self._rules.interval
            return True
        # Update `_next_counted` in the start period, too, because `next_check_delay_s` uses it.
        while self._next_counted <= at and self._next_counted < self._rules.start_period:
            self._next_counted += self._rules.interval
        # If a check that counts became due during this one, it follows at once.
        self._next_counted = max(self._next_counted, at + _EARLY_S)
        return False

    def next_check_delay_s(self, at: float) -> float:
        """Return how many seconds to wait until the next check."""
        if self.status != "starting":
            return max(self._rules.interval, self._pause)
        quick = max(self._rules.start_interval, self._pause)
        left = self._next_counted - at
        if left <= 0:  # the last check could not run, so it has no result
            left = self._rules.interval
        return max(min(quick, left), 0.01)


def timeout_factor_for_load(load: float, processors: int) -> float:
    """Return the factor for a check's timeout: above 1 if the CPUs are overloaded, or else 1.

    `load` is the number of processes that share the CPUs.
    """
    return min(max(load / processors, 1.0), _TIMEOUT_FACTOR_MAX)


def health_check_command(config: HealthConfig, shell: tuple[str, ...] | None) -> tuple[str, ...]:
    """Return the command that a health check runs."""
    if config.test[0] == "CMD-SHELL":
        return (*(shell or ("/bin/sh", "-c")), " ".join(config.test[1:]))
    return config.test[1:]


def is_checked_late(record: ContainerRecord) -> bool:
    """Say whether early checks wait for a port. For a task, its agent has decided that."""
    config = record.config
    labels = config.labels or {}
    if TASK_LABEL in labels or LATE_CHECK_LABEL in labels:
        return LATE_CHECK_LABEL in labels
    mounts = (
        Mount(type=point.type, target=point.destination, read_only=point.read_only)
        for point in record.mounts
    )
    # An entrypoint that sets up a database gets the server's command as its arguments.
    args = record.args if config.entrypoint else (record.path, *record.args)
    spec = ContainerSpec(image=config.image, args=args, env=config.env or (), mounts=tuple(mounts))
    return classify(labels, spec).is_stateful


async def _wait_until_listening(container: Container, begin: float, deadline: float) -> None:
    """Wait until `container` listens beyond loopback, but not beyond the loop's time `deadline`."""
    now = asyncio.get_running_loop().time
    while now() + _EARLY_S < deadline and not await listens_beyond_loopback(container):
        # The polling makes a start about a tenth longer at most.
        pause_s = min(max((now() - begin) / 10, _POLL_MIN_S), _QUICK_S)
        await asyncio.sleep(min(pause_s, deadline - now()))


class HealthCheckCounts:
    """Counts the health checks of all containers."""

    def __init__(self) -> None:
        self.ended = 0
        self.failed = 0


class HealthMonitors:
    """Runs the health checks of running containers, each container's in its own asyncio task."""

    def __init__(
        self,
        *,
        execs: ExecManager,
        clock: Clock,
        background: BackgroundTasks,
        publish: Callable[[Container, str], None],
        wait_for_backup: Callable[[Container], Awaitable[None]],
    ) -> None:
        self._wait_for_backup = wait_for_backup
        self._execs = execs
        self._clock = clock
        self._background = background
        self._publish = publish
        self._slots = ConcurrencyLimit(_SLOT_S)
        self.counts = HealthCheckCounts()
        self.failures = PersistentFailures()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def start(self, container: Container) -> None:
        """Begin the checks of a running container, and end its earlier checks."""
        self.stop(container)
        config = container.config.healthcheck
        if config is None or config.test[:1] in ((), ("NONE",)):
            return
        container.health, container.failing_streak, container.probes = "starting", 0, []
        work = self._watch(container, config)
        self._tasks[container.id] = self._background.start(work, f"health of {container.name}")
        container.wake_waiters()

    def stop(self, container: Container) -> None:
        self.failures.clear(container.id)
        task = self._tasks.pop(container.id, None)
        if task is not None:
            task.cancel()

    async def _watch(self, container: Container, config: HealthConfig) -> None:
        rules_, loop = health_settings(config), asyncio.get_running_loop()
        verdict, begin = HealthTracker(rules_), loop.time()
        line = health_check_command(config, container.config.shell)
        # After a restart of the daemon, the container is older than its checks.
        age_s = max((self._clock.now() - container.current.started_at).total_seconds(), 0)
        expected_at = begin - age_s + docker_delay_s(config, 0)
        while container.has_process:
            if verdict.status == "starting" and is_checked_late(container.record):
                await _wait_until_listening(container, begin, expected_at)
            await self._wait_for_backup(container)
            if container.state == "running":
                began, pauses = loop.time(), container.backup_pauses
                async with self._slots.acquire():
                    times = timeout_factor_for_load(os.getloadavg()[0], os.cpu_count() or 1)
                    good = await self._probe(container, line, rules_.timeout * times, pauses)
                if good is not None:
                    self.failures.clear(container.id)
                    self.counts.ended += 1
                    self.counts.failed += not good
                    verdict.record_result(loop.time() - begin, good, loop.time() - began)
                    self._take(container, verdict)
                elif not container.has_process:
                    return
            expected_at = loop.time() + docker_delay_s(config, loop.time() - begin + age_s)
            await asyncio.sleep(verdict.next_check_delay_s(loop.time() - begin))

    async def _probe(
        self, container: Container, line: tuple[str, ...], timeout_s: float, pauses: int
    ) -> bool | None:
        """Run one check, and return whether it succeeded.

        Return None if the container has ended, if a pause has interrupted the check, or if the node
        could not run it. `pauses` is the container's `backup_pauses` when it last was not frozen.
        """
        begin = self._clock.now()
        try:
            code, output = await self._execs.run_and_capture(container, line, timeout_s, _OUTPUT)
        except (Unavailable, OSError) as error:  # no shim or no descriptors, for example
            if container.state == "running":
                _log.warning("cannot check the health of %s: %s", container.name, error)
                text = f"cannot run the health check of container {container.name}"
                self.failures.record_failure(text, error, container.id)
            return None
        except ShoalError as error:
            if container.state != "running":
                return None
            code, output = getattr(error, "code", -1) or -1, str(error).encode()
        if not container.has_process or (code is None and container.state == "paused"):
            return None
        if container.backup_pauses != pauses:
            return None
        text = output.decode(errors="replace")
        if code is None:
            code, said = -1, f": {text}" if text else ""
            text = f"Health check exceeded timeout ({timeout_s:.3g}s){said}"
        probe = HealthCheckResult(start=begin, end=self._clock.now(), exit_code=code, output=text)
        container.probes = [*container.probes[-_KEPT + 1 :], probe]
        return code == 0

    def _take(self, container: Container, verdict: HealthTracker) -> None:
        container.failing_streak = verdict.streak
        if container.health != verdict.status:
            container.health = verdict.status
            self._publish(container, f"health_status: {verdict.status}")
            container.wake_waiters()
