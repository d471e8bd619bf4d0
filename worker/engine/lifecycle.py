"""Starts, stops and restarts containers, and records how they end.

A container's state changes for three independent reasons: a client asks, its process ends, or the
delay of its restart policy is over. If these overlapped, a stopped container could start again, or
a new process could lose its network to the cleanup after the previous one. So a start and the
handling of an end hold the container's lock. A stop waits for the end without the lock, and watches
the count of exits, because the container may already run again when the stop wakes up.
"""

import asyncio
import contextlib
import datetime as dt
import errno
import logging
import math
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig
from common.errors import Conflict, Invalid, ShoalError, Unavailable
from common.waiting import at_most
from worker import signals
from worker.background_tasks import BackgroundTasks
from worker.engine import network_ready_gate, restart_policy, start_preflight
from worker.engine.config import oci_spec, oom_messages
from worker.engine.config.namespaces import parse_container_mode
from worker.engine.events import EventBus
from worker.engine.freezer import Freezer
from worker.engine.model.container import Container, mounted_volume_names, required_image_ids
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Images, Networks
from worker.engine.oci_bundle import BundleBuilder
from worker.network.model import Sandbox, SandboxSpec
from worker.runtime.cgroups import Hierarchy
from worker.runtime.shim_client import ShimClient, ShimError
from worker.volumes.volume_service import VolumeService

# The shim may take this many seconds for a start. A shorter timeout would make a busy machine even
# busier, because the container would be killed and started again.
_START_S = 60.0
_KILL_S = 10.0  # seconds that the kernel may take to end a process after SIGKILL
_KILL_CHECK_S = 0.1
_SOURCES_S = 2.0  # the source of a bind mount may be on a file server that does not answer
_STRAY_CODE = 255  # exit code for a container whose end was not observed, as in Docker
# After these errors, a later start may succeed: the disk is full, or no descriptors or memory are
# left. So restart policies try again.
_SHORTAGES = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_log = logging.getLogger(__name__)


class Lifecycle:
    """Starts and stops containers, and handles their ends.

    `start`, `stop`, and `kill` with SIGKILL complete their work even if the caller is cancelled.
    """

    def __init__(
        self,
        *,
        config: DaemonConfig,
        clock: Clock,
        background: BackgroundTasks,
        disk: ContainerStore,
        hierarchy: Hierarchy,
        shim: ShimClient,
        events: EventBus,
        images: Images,
        networks: Networks,
        volumes: VolumeService,
        auto_remove: Callable[[Container], Any],
        bundles: BundleBuilder,
    ) -> None:
        self._stop_grace_s = config.stop_grace_s
        self._bundles = bundles
        self._clock = clock
        self._background = background
        self._disk = disk
        self._hierarchy = hierarchy
        self._shim = shim
        self._events = events
        self._images = images
        self._networks = networks
        self._volumes = volumes
        self.freezer = Freezer(
            hierarchy=hierarchy,
            cgroup_root=config.cgroup_root,
            bundles=bundles,
            background=background,
            save=self.save_state,
            publish=self._events.publish_container_event,
        )
        self._restarts: dict[str, asyncio.Task[Any]] = {}
        self._delays: dict[str, float] = {}
        self._halting = False
        self.auto_remove = auto_remove  # removes a container that has `--rm`
        self.on_started: Callable[[Container], None] = lambda _: None
        # Called when a container has ended, a start has failed, or a planned restart is cancelled.
        self.on_ended: Callable[[Container], None] = lambda _: None

    # --- start

    async def start(self, container: Container) -> None:
        """Start a container, and return when its process runs.

        At this moment, the container's new state is perhaps not on disk yet. After a crash of the
        daemon, the shim reports the state again.

        Raises ShoalError. If the command cannot be executed, the error is Invalid, and the
        container's `exit_code` is 127 or 126. If a later start may succeed, it is Unavailable.
        """
        executed = asyncio.get_running_loop().create_future()
        work = self._start_locked(container, lambda: executed.set_result(None))
        await self._background.run_shielded(work, f"start {container.name}", executed)

    async def _start_locked(self, container: Container, executed: Callable[[], None]) -> None:
        async with container.lock:
            if container.has_process:
                return
            self.check_not_corrupt(container)
            if container.removed or container.state in ("removing", "dead"):
                raise Conflict(f"container {container.name} is being removed and cannot be started")
            self.cancel_restart(container)
            container.current.manually_stopped = False
            container.current.restart_count = 0
            await self._launch(container, executed)

    async def start_at_boot(self, container: Container) -> None:
        """Start a container with the daemon, unless it was stopped, started or removed meanwhile.

        Errors are only logged. After a temporary one, the restart policy tries again.
        """
        async with container.lock:
            try:
                self.check_not_corrupt(container)
                if container.state == "restarting" and not self._halting:
                    self.cancel_restart(container)
                    await self._launch(container)
            except ShoalError as error:
                _log.warning("cannot start %s with the daemon: %s", container.name, error)
                if isinstance(error, Unavailable):
                    await self._plan_retry(container)

    async def dry_run_start(
        self, container: Container, others: list[Container], unfilled: list[str]
    ) -> None:
        """Raise ShoalError if a start would fail, even after the tasks among `others` ended."""
        self.check_not_corrupt(container)
        ports = start_preflight.ports_to_check(container, others)
        spec = _sandbox_spec(container)
        if not parse_container_mode(spec.mode):
            await self._networks.dry_run_sandbox(msgspec.structs.replace(spec, host_ports=ports))
        layers = {id: self._images.lower_dirs(id) for id in required_image_ids(container.record)}
        configuration = await read_in_thread(self._bundles.build_oci_spec, container, layers, {})
        limits = configuration["linux"]["resources"]
        await run_in_thread_shielded(
            start_preflight.probe_cgroup_limits, self._hierarchy, self._bundles.parent, limits
        )
        volumes = set(mounted_volume_names(container.record.mounts))
        shared = set(filter(self._volumes.is_multi_node_safe, volumes))
        remapped = bool(self._bundles.userns_annotation(container))
        unknown = start_preflight.unavailable_mount_targets(
            container, volumes - shared, remapped=remapped
        )
        async with self._volumes.keep_mounted(sorted(shared), f"trial of {container.id}"):
            await start_preflight.dry_run_process(self._shim, configuration, unknown + unfilled)

    def check_not_corrupt(self, container: Container) -> None:
        """Raise Conflict if the container is corrupt."""
        if container.is_corrupt:
            raise Conflict(f"container {container.name}: {container.error}")

    async def _launch(
        self, container: Container, executed: Callable[[], None] = lambda: None
    ) -> None:
        try:
            donors = self._bundles.namespace_owners(container)
            begin = partial(self._begin, container, donors)
            await self._volumes.acquire(mounted_volume_names(container.record.mounts), container.id)
            await _make_sources(container)
            if "network" in donors:
                await self._networks.mark_sandbox_shared(donors["network"].id)
                answer = await begin(None)
            else:
                connect = partial(self._networks.open_sandbox, _sandbox_spec(container))
                answer = await network_ready_gate.start_during_network_setup(connect, begin)
        except (ShoalError, OSError) as error:
            cgroup = self._bundles.cgroup_path(container)
            await run_in_thread_shielded(self._bundles.slots.discard, cgroup)
            await self._start_failed(container, error)
            raise
        self.record_start(container, answer)
        self._events.publish_container_event(container, "start")
        self.on_started(container)
        executed()
        await self.save_state(container)

    async def _begin(
        self,
        container: Container,
        donors: dict[str, oci_spec.NamespaceOwner],
        sandbox: Sandbox | None,
        waiting: int = -1,
        asked: Callable[[], None] = lambda: None,
    ) -> dict[str, Any]:
        """Ask the shim to start the container, and return the answer.

        `asked` is called just before the request is sent. If the network is still being connected,
        the new process waits at the pipe `waiting`.
        """
        container.sandbox = sandbox
        layers = {id: self._images.lower_dirs(id) for id in required_image_ids(container.record)}
        await run_in_thread_shielded(self._bundles.write_bundle, container, layers, donors)
        asked()
        fds = (waiting,) if waiting >= 0 else ()
        return await self._shim.request("start", fds, _START_S, container=container.id)

    async def _start_failed(self, container: Container, error: Exception) -> None:
        # An error without an exit code means that the shim has refused the request. The
        # container may still run from an earlier start.
        refused = isinstance(error, ShimError) and not error.code
        if (refused or isinstance(error, Unavailable)) and self._shim.connected:
            await self.kill_after_failed_start(container)
        await self._release_resources(container)
        current = container.current
        current.error = str(error)
        current.exit_code = getattr(error, "code", 0) or 128
        if current.status == "restarting":
            current.status = "exited"
        await self.save_state(container)
        self.on_ended(container)
        container.wake_waiters()
        if container.host_config.auto_remove and container.state in ("created", "exited"):
            self._background.start(self.auto_remove(container), f"remove {container.name}")
        if isinstance(error, ShimError):
            text = f"failed to start container {container.name}: {error}"
            if refused:
                raise Unavailable(text) from error
            raise (Invalid if error.code in (126, 127) else ShoalError)(text) from error
        if isinstance(error, OSError):
            kind = Unavailable if error.errno in _SHORTAGES else ShoalError
            raise kind(f"failed to start container {container.name}: {error}") from error

    async def kill_after_failed_start(self, container: Container) -> None:
        """Kill the container after a failed start, because the shim may have started it.

        Wait until the container's process has ended, because another start would fail until then.
        But wait at most `_KILL_S` seconds.
        """
        # After an error, the container does not run any more, or the shim is lost.
        with contextlib.suppress(ShimError, Unavailable):
            for _ in range(round(_KILL_S / _KILL_CHECK_S)):
                await self._shim.request("signal", container=container.id, signal=9)
                await asyncio.sleep(_KILL_CHECK_S)

    def record_start(self, container: Container, answer: dict[str, Any]) -> None:
        """Record that a container runs, as the shim has reported."""
        current = container.current
        current.status, current.pid = "running", answer["pid"]
        current.started_at = datetime_from_ns(answer["started_ns"]) or self._clock.now()
        current.exit_code, current.oom_killed, current.error = 0, False, ""
        container.wake_waiters()
        self._bundles.slots.on_start()

    # --- handling the end

    def on_exit(self, container: Container, event: dict[str, Any]) -> None:
        """Handle the end of a container's first process, as reported by the shim."""
        self._background.start(self._ended(container, event), f"end of {container.name}")

    async def _ended(self, container: Container, event: dict[str, Any]) -> None:
        async with container.lock:
            is_earlier = container.has_process and event["pid"] != container.pid
            if container.removed or is_earlier:
                return
            await self.record_exit(container, event)
            if container.host_config.auto_remove and not container.restarted_by_user:
                self._background.start(self.auto_remove(container), f"remove {container.name}")
                return
            self.schedule_restart(container)

    async def record_exit(self, container: Container, event: dict[str, Any]) -> None:
        """Record how a container ended, and release its network and volumes.

        The caller holds the container's lock.
        """
        current = container.current
        code = event.get("code")
        current.status, current.pid = "exited", 0
        container.adopted_cgroup = ""
        current.exit_code = _STRAY_CODE if code is None else code
        if code is None:
            current.error = (
                "it is unknown how the container ended, because the shim or the machine stopped"
            )
        current.oom_killed = bool(event.get("oom"))
        if current.oom_killed and current.exit_code and not current.error:
            current.error = oom_messages.error_message(event)
            if container.task_id:
                limit = container.host_config.memory
                current.error += oom_messages.cause(limit, container.killed_at_own_limit)
        current.finished_at = datetime_from_ns(event.get("finished_ns") or 0) or self._clock.now()
        wait = self._restart_delay(container)
        if wait is not None:
            current.status = "restarting"
        self.on_ended(container)
        self._events.publish_container_event(container, "die", {"exitCode": str(current.exit_code)})
        await self.save_state(container)
        with contextlib.suppress(Unavailable, ShimError):
            await self._shim.request("forget", container=container.id)
        container.exits += 1
        container.wake_waiters()
        await self._release_resources(container)

    async def _release_resources(self, container: Container) -> None:
        """Release the network and the volumes of a container that does not run.

        Errors are only logged, so that the container can be started again.
        """
        try:
            await self._networks.close_sandbox(container.id)
        except ShoalError as error:
            _log.error("container %s: %s", container.name, error)
        container.sandbox = None
        await self._volumes.release(mounted_volume_names(container.record.mounts), container.id)

    def _restart_delay(self, container: Container) -> float | None:
        """Return and store the seconds until the next start, or None if there is no restart."""
        current = container.current
        wait = restart_policy.restart_delay_s(
            container.host_config.restart_policy,
            exit_code=current.exit_code,
            manually_stopped=current.manually_stopped,
            restarts=current.restart_count,
            ran_s=(current.finished_at - current.started_at).total_seconds(),
            last_s=self._delays.get(container.id, 0.0),
        )
        if wait is None:
            self._delays.pop(container.id, None)
        else:
            self._delays[container.id] = wait
        return wait

    def schedule_restart(self, container: Container) -> None:
        """Start the container again after its restart delay, if its restart policy says so."""
        if container.state == "restarting" and container.id not in self._restarts:
            work = self._restart_later(container, self._delays.get(container.id, 0.1))
            task = self._background.start(work, f"restart {container.name}")
            self._restarts[container.id] = task

    async def _restart_later(self, container: Container, seconds: float) -> None:
        await asyncio.sleep(seconds)
        async with container.lock:
            if container.state != "restarting" or self._restarts.pop(container.id, None) is None:
                return
            if self._halting:
                return
            container.current.restart_count += 1
            try:
                await self._launch(container)
            except ShoalError as error:
                _log.warning("cannot restart container %s: %s", container.name, error)
                if isinstance(error, Unavailable):
                    await self._plan_retry(container)

    async def _plan_retry(self, container: Container) -> None:
        """Plan another start after a temporary error, if the restart policy allows it.

        An example of such an error is an unreachable manager. The failed start counts as if the
        container had ended immediately. The caller holds the container's lock.
        """
        current = container.current
        wait = restart_policy.restart_delay_s(
            container.host_config.restart_policy,
            exit_code=current.exit_code,
            manually_stopped=current.manually_stopped,
            restarts=current.restart_count,
            ran_s=0.0,
            last_s=self._delays.get(container.id, 0.0),
        )
        if wait is not None and current.status == "exited":
            self._delays[container.id] = wait
            current.status = "restarting"
            await self.save_state(container)
            container.wake_waiters()
            self.schedule_restart(container)

    def cancel_restart(self, container: Container) -> None:
        """Cancel a planned restart, because the container is being started, stopped or removed."""
        task = self._restarts.pop(container.id, None)
        if task is not None:
            task.cancel()

    # --- stop

    async def stop(self, container: Container, timeout_s: float | None, signal: str | None) -> None:
        """Stop a container: send `signal`, and SIGKILL if it still runs after `timeout_s`.

        With None, the container's settings apply. A timeout of -1 waits forever. Returns when the
        container has ended. If the container does not run, only a planned restart is cancelled.
        """
        number = signals.parse_signal(signal or container.config.stop_signal or "SIGTERM")
        work = self._stop(container, timeout_s, number)
        await self._background.run_shielded(work, f"stop {container.name}")

    async def _cancel_restart(self, container: Container) -> None:
        """If the container waits for its restart, leave it stopped."""
        async with container.lock:  # a start in progress holds the lock
            if container.state == "restarting":
                self.cancel_restart(container)
                self._delays.pop(container.id, None)
                container.current.status = "exited"
                container.current.manually_stopped = True
                await self.save_state(container)
                self.on_ended(container)
                container.wake_waiters()

    async def _stop(self, container: Container, timeout_s: float | None, number: int) -> None:
        if not container.has_process:
            await self._cancel_restart(container)
        if not container.has_process:
            return
        seen = container.exits
        container.current.manually_stopped = True
        await self.save_state(container)
        await self._end(container, seen, timeout_s, number)
        self._events.publish_container_event(container, "stop")

    async def _end(
        self, container: Container, seen: int, timeout_s: float | None, number: int
    ) -> None:
        async with self.freezer.block_backups(container):
            await self._signal(container, number)
            await self._thaw(container)
            if not await self._ends(container, seen, self._grace(container, timeout_s)):
                await self._kill(container, seen)

    async def stop_for_shutdown(self, container: Container) -> None:
        """Stop a container because the machine shuts down.

        Unlike after `stop`, the container can start again when the machine boots. From this call
        on, the daemon restarts no containers.
        """
        self._halting = True
        number = signals.parse_signal(container.config.stop_signal or "SIGTERM")
        try:
            await self._end(container, container.exits, None, number)
        except ShoalError as error:
            _log.warning("%s", error)
        async with container.lock:  # wait until its network and volumes are released
            pass

    def stop_timeout_s(self, container: Container) -> float:
        """Return the seconds from the stop signal to SIGKILL; infinity if there is no SIGKILL."""
        grace_s = self._grace(container, None)
        return math.inf if grace_s is None else grace_s

    def _grace(self, container: Container, timeout_s: float | None) -> float | None:
        if timeout_s is None:
            own = container.config.stop_timeout
            timeout_s = self._stop_grace_s if own is None else float(own)
        return None if timeout_s < 0 else timeout_s

    async def _ends(self, container: Container, seen: int, seconds: float | None) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await container.wait_until(lambda c: c.exits > seen or c.removed)
        except TimeoutError:
            return False
        return True

    async def _kill(self, container: Container, seen: int) -> None:
        async with self.freezer.block_backups(container):
            await self._signal(container, 9)
        await self._thaw(container)
        if not await self._ends(container, seen, _KILL_S):
            raise Unavailable(
                f"container {container.name} did not end {_KILL_S:g} s after SIGKILL: a process "
                "of it hangs in the kernel"
            )

    async def kill(self, container: Container, signal: str) -> None:
        """Send a signal. After SIGKILL, wait until the container has ended."""
        number = signals.parse_signal(signal)
        stop_signal = signals.parse_signal(container.config.stop_signal or "SIGTERM")
        if container.state == "restarting" and number in (9, stop_signal):
            await self._background.run_shielded(
                self._cancel_restart(container), f"kill {container.name}"
            )
            if not container.has_process:
                return
        if not container.has_process:
            raise Conflict(f"cannot kill container: {container.name}: container is not running")
        if number in (9, stop_signal):
            container.current.manually_stopped = True
        if number == 9:
            await self._background.run_shielded(
                self._kill(container, container.exits), f"kill {container.name}"
            )
        else:
            await self._signal(container, number)
            if number == stop_signal:
                await self._thaw(container)

    async def _thaw(self, container: Container) -> None:
        """Let a paused container act on the signal that should end it."""
        if container.state == "paused":
            with contextlib.suppress(Conflict):  # the signal has ended it already
                await self.freezer.unpause(container)

    async def _signal(self, container: Container, number: int) -> None:
        try:
            await self._shim.request("signal", container=container.id, signal=number)
        except ShimError:  # the container has just ended
            return
        self._events.publish_container_event(container, "kill", {"signal": str(number)})

    # --- removal

    async def begin_removal(self, container: Container) -> None:
        """Tell the shim that a container is being removed, and close its network.

        The caller holds the container's lock.
        """
        with contextlib.suppress(ShimError):
            await self._shim.request("forget", container=container.id, removed=True)
        await self._networks.close_sandbox(container.id)
        container.sandbox = None
        self._delays.pop(container.id, None)

    # --- common

    async def save_state(self, container: Container) -> None:
        async with container.saving:  # with this lock, the newest state is written last
            try:
                copy = msgspec.structs.replace(container.current)
                await run_in_thread_shielded(self._disk.save_state, container.id, copy)
            except OSError as error:
                _log.error("cannot write the state of container %s: %s", container.name, error)


async def _make_sources(container: Container) -> None:
    """Create the missing directories of `-v`, such as those in /run after a reboot."""
    async with at_most(_SOURCES_S):
        for point in container.record.mounts:
            if point.make_source:
                with contextlib.suppress(OSError):  # it exists, or the mount will report the error
                    await run_in_own_thread(partial(os.makedirs, point.source))


def _sandbox_spec(container: Container) -> SandboxSpec:
    record, host = container.record, container.host_config
    alone = bool(record.config.network_disabled)
    return SandboxSpec(
        id=record.id,
        mode="none" if alone else record.network_mode,
        attachments=() if alone else record.attachments,
        host_ports=() if alone else record.host_ports,
        internal_only=record.detached,
        hostname=record.config.hostname,
        domainname=record.config.domainname,
        name=record.name,
        dns_servers=host.dns or (),
        dns_search=host.dns_search or (),
        dns_options=host.dns_options or (),
        sysctls={k: v for k, v in (host.sysctls or {}).items() if k.startswith("net.")},
    )


def datetime_from_ns(time_ns: int) -> dt.datetime | None:
    """Convert nanoseconds since 1970 to a time; 0 becomes None."""
    if not time_ns:
        return None
    return dt.datetime.fromtimestamp(time_ns // 1000 / 1_000_000, dt.UTC)
