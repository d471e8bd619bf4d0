"""Restores the containers after a restart of the daemon or the shim.

Running containers continue. If a container has ended meanwhile, its end is recorded.
"""

import asyncio
import contextlib
import logging
from typing import Any

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import ShoalError, Unavailable
from worker.background_tasks import BackgroundTasks
from worker.engine import restart_policy
from worker.engine.concurrency_limit import ConcurrencyLimit
from worker.engine.config import namespaces
from worker.engine.container_table import ContainerTable
from worker.engine.health import HealthMonitors
from worker.engine.lifecycle import Lifecycle
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.model.container import Container, ContainerState
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Networks
from worker.engine.network_connections import sync_recorded_networks
from worker.failure_warnings import PersistentFailures
from worker.runtime.shim_client import ShimClient, ShimError

_RETRY_S = 0.2
# When many containers start, a slow one delays the others for at most this many seconds.
_START_S = 5.0
_log = logging.getLogger(__name__)


class ContainerRestorer:
    """Makes the engine's list of containers match the list of the shim."""

    def __init__(
        self,
        *,
        containers: ContainerTable,
        background: BackgroundTasks,
        disk: ContainerStore,
        shim: ShimClient,
        networks: Networks,
        lifecycle: Lifecycle,
        monitors: HealthMonitors,
        logs: ContainerLogs,
    ) -> None:
        self._containers = containers
        self._background = background
        self._disk = disk
        self._shim = shim
        self._networks = networks
        self._lifecycle = lifecycle
        self._monitors = monitors
        self._logs = logs
        self._found: dict[str, dict[str, Any]] = {}
        # Ids of containers whose end was reported after the shim was asked for its list.
        self._ended: set[str] = set()
        # Ids of containers whose removal has begun since the connection to the shim was lost.
        self._removed: set[str] = set()
        # Only `_sync` reads those two sets. They stay empty while none runs or is due.
        self._is_syncing = False
        self._recovering = False
        self.failures = PersistentFailures()
        # Limits simultaneous starts, because hundreds of containers may start after a power cut.
        self._starts = ConcurrencyLimit(_START_S)
        # The asyncio tasks that start containers together with the daemon, by container id.
        self._starting: dict[str, asyncio.Task[None]] = {}

    def on_exit(self, container_id: str) -> None:
        """Record that a container has ended. The shim may still list it as running."""
        if self._is_syncing:
            self._ended.add(container_id)

    def on_remove(self, container_id: str) -> None:
        """Record that a container is being removed. The shim may still list it."""
        if self._is_syncing or self._recovering or not self._shim.connected:
            self._removed.add(container_id)

    def on_container_listed(self, event: dict[str, Any]) -> None:
        """Store one entry of the list of containers that the shim sends."""
        self._found[event["container"]] = event

    async def restore_at_startup(self) -> list[Container]:
        """Restore all containers when the daemon starts, and start some by their restart policies.

        Returns the ended containers that have `--rm`, which the caller removes.
        """
        await self._shim.open()
        await self._sync()
        await self._lifecycle.freezer.thaw(c for c in self._containers if c.state == "running")
        for container in self._containers:
            if container.state == "restarting":  # the restart timer ended with the old daemon
                container.current.status = "exited"
        live = {container.id for container in self._containers if container.has_process}
        await self._close_strays(live)
        gone = []
        for container in self._containers:
            if container.has_process or container.state == "created":
                continue
            if container.host_config.auto_remove:
                gone.append(container)
            else:
                self._restart_at_boot(container)
        return gone

    async def _close_strays(self, live: set[str]) -> None:
        """Close all network sandboxes, except those of the containers with the ids `live`.

        Errors are only logged, so that the daemon can start.
        """
        for sandbox_id in set(self._networks.sandboxes()) - live:
            try:
                await self._networks.close_sandbox(sandbox_id)
            except ShoalError as error:
                _log.error("container %s: %s", sandbox_id[:12], error)

    def _restart_at_boot(self, container: Container) -> None:
        if restart_policy.should_start_at_boot(
            container.host_config.restart_policy,
            exit_code=container.exit_code,
            manually_stopped=container.current.manually_stopped,
            restarts=container.current.restart_count,
        ):
            if not container.is_corrupt:
                # In this state, `stop` cancels the start, and prune keeps the container.
                container.current.status = "restarting"
                container.current.manually_stopped = False
                container.current.restart_count = 0
            task = self._background.start(self._start(container), f"start {container.name}")
            self._starting[container.id] = task

    async def _start(self, container: Container) -> None:
        donors = namespaces.namespace_owner_ids(container.host_config).values()
        # A container can only start after the containers whose namespaces it shares.
        if first := [self._starting[donor] for donor in donors if donor in self._starting]:
            await asyncio.wait(first)
        async with self._starts.acquire():
            await self._lifecycle.start_at_boot(container)

    async def restore_after_shim_crash(self) -> None:
        """Start a new shim after the old one has died, and update all containers."""
        if self._recovering:
            return  # the new shim was lost, too; the running recovery tries again
        self._recovering = True
        try:
            await self._recover()
        finally:
            self._recovering = False
            self.failures.clear()

    async def _recover(self) -> None:
        _log.warning("the container shim ended; starting another")
        while True:
            try:
                await self._shim.open()
                await self._sync()
            except (Unavailable, ShimError) as error:
                _log.error("%s", error)
                text = "without the container shim, containers neither start nor are watched"
                self.failures.record_failure(text, error)
                await asyncio.sleep(_RETRY_S)
            else:
                # The shim may have been lost since its last answer.
                if self._shim.connected:
                    break
        for container in self._containers:
            if container.host_config.auto_remove and container.state == "exited":
                work = self._lifecycle.auto_remove(container)
                self._background.start(work, f"remove {container.name}")
            self._lifecycle.schedule_restart(container)

    async def _sync(self) -> None:
        self._found, self._is_syncing = {}, True
        try:
            await self._match_list()
        finally:
            self._is_syncing = False
            self._ended.clear()
        if self._shim.connected:  # otherwise, the next shim may list them
            self._removed.clear()

    async def _match_list(self) -> None:
        pids = {container.id: container.pid for container in self._containers}
        await self._shim.request("list")
        found = self._found
        sandboxes = self._networks.sandboxes()
        known = {container.id: container for container in self._containers}
        for container_id in set(found) - set(known):
            leaving = container_id in self._removed or container_id.startswith(".")
            if found[container_id]["running"] and not leaving:
                # The container runs although its directory is missing.
                record = await run_in_thread_shielded(self._disk.placeholder_record, container_id)
                known[container_id] = self._containers.add_restored(record, ContainerState())
            else:
                await self._forget(container_id, found[container_id])
        for container in known.values():
            async with container.lock:
                if container.removed:  # the container was removed meanwhile
                    if container.id in found:
                        await self._forget(container.id, found[container.id])
                    continue
                if container.has_process and container.pid != pids.get(container.id):
                    continue  # the container was started after the list was requested
                if container.id in self._ended:
                    # The container's end is being recorded elsewhere. Do not mark it as running.
                    continue
                report = found.get(container.id)
                is_known = self._recovering and container.id in pids
                if (
                    is_known
                    and not container.has_process
                    and report is not None
                    and report["running"]
                ):
                    # The start has failed, because the old shim died during it. So the
                    # container's network and volumes are already released.
                    await self._lifecycle.kill_after_failed_start(container)
                    continue
                container.sandbox = sandboxes.get(container.id)
                sync_recorded_networks(container)
                await self._update(container, report)

    async def _update(self, container: Container, report: dict[str, Any] | None) -> None:
        if report is None or not report["running"]:
            if report is not None or container.has_process:
                await self._lifecycle.record_exit(container, report or {})
            return
        same = container.has_process and container.pid == report["pid"]
        if not same:  # the earlier daemon ended before it recorded the container's start
            container.current.manually_stopped = False
            self._lifecycle.record_start(container, report)
            await self._lifecycle.save_state(container)
        if container.state == "paused" and await self._lifecycle.freezer.is_pause_over(container):
            container.current.frozen_for_commit = False
            try:
                await self._lifecycle.freezer.unpause(container)
            except ShoalError as error:
                _log.warning("cannot resume container %s: %s", container.name, error)
        if container.id in self._logs.followed_containers():
            await self._shim.request("follow", container=container.id, on=True)
            self._logs.on_new_output(container.id)
        if not container.health:
            self._monitors.start(container)

    async def _forget(self, container_id: str, report: dict[str, Any]) -> None:
        """Make the shim forget a removed container. If it still runs, kill it first."""
        with contextlib.suppress(ShimError):
            if report["running"]:
                _log.warning("container %s was being removed; ending it", container_id[:12])
                await self._shim.request("signal", container=container_id, signal=9)
            await self._shim.request("forget", container=container_id)
