"""Pauses and unpauses containers with the cgroup freezer."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Conflict, ShoalError
from worker.background_tasks import BackgroundTasks
from worker.engine.model.container import Container
from worker.engine.oci_bundle import BundleBuilder
from worker.runtime.cgroups import Hierarchy

_THAW_AGAIN_S = 0.2


class _Reservation(NamedTuple):
    wanted: asyncio.Event  # somebody waits for its end
    over: asyncio.Event


class Freezer:
    """Freezes containers, and thaws those that a failed request has left frozen."""

    def __init__(
        self,
        *,
        hierarchy: Hierarchy,
        cgroup_root: Path,
        bundles: BundleBuilder,
        background: BackgroundTasks,
        save: Callable[[Container], Awaitable[None]],
        publish: Callable[[Container, str], None],
    ) -> None:
        self._hierarchy = hierarchy
        self.cgroup_root = cgroup_root
        self.cgroup = bundles.cgroup_path
        self._background = background
        self._save = save
        self._publish = publish
        self._thaws: dict[str, asyncio.Task[Any]] = {}
        self._reservations: dict[str, _Reservation] = {}
        self._changing: list[
            str
        ] = []  # a container's id for each `block_backups` that is under way

    async def pause(self, container: Container) -> None:
        if container.state == "paused":
            raise Conflict(f"container {container.name} is already paused")
        if container.state != "running":
            raise Conflict(f"container {container.name} is not running")
        await self._freeze(container, True)
        if container.state != "running":  # the container has just ended
            raise Conflict(f"container {container.name} is not running")
        container.current.status = "paused"
        await self._save(container)
        self._publish(container, "pause")
        container.wake_waiters()

    async def unpause(self, container: Container) -> None:
        if container.state != "paused":
            raise Conflict(f"container {container.name} is not paused")
        await self._freeze(container, False)
        if container.state == "paused":
            container.current.status = "running"
            await self._save(container)
            self._publish(container, "unpause")
            container.wake_waiters()

    async def is_pause_over(self, container: Container) -> bool:
        """Whether a container that an earlier daemon has recorded as paused should run.

        That daemon may have crashed during a commit, or before it recorded an unpause.
        """
        if container.current.frozen_for_commit:
            return True
        cgroup = self.cgroup(container)
        try:
            return not await run_in_thread_shielded(self._hierarchy.is_frozen, cgroup)
        except OSError:  # the container has just ended
            return False

    async def thaw(self, containers: Iterable[Container]) -> None:
        """Unfreeze these containers. An earlier daemon may have crashed while it paused them."""

        def thaw(cgroups: list[str]) -> None:
            for cgroup in cgroups:
                with contextlib.suppress(OSError):  # the container has just ended
                    self._hierarchy.freeze(cgroup, False)

        await run_in_thread_shielded(thaw, [self.cgroup(container) for container in containers])

    def retry_thaw(self, container: Container) -> None:
        """Try to unfreeze a container until it works, because nobody wants it to be frozen."""

        async def thaw() -> None:
            await asyncio.sleep(_THAW_AGAIN_S)
            del self._thaws[container.id]
            try:
                if container.state == "paused":
                    await self.unpause(container)
                else:
                    await self._freeze(container, False)
            except Conflict:  # the container has ended
                return
            except ShoalError:
                self.retry_thaw(container)

        if container.id not in self._thaws:
            self._thaws[container.id] = self._background.start(thaw(), f"thaw {container.name}")

    def pids(self, containers: Iterable[Container]) -> Iterator[int]:
        """Yield the processes of these containers. This function blocks: call it in a thread."""
        for container in containers:
            with contextlib.suppress(FileNotFoundError):  # the container has just ended
                yield from self._hierarchy.pids(self.cgroup(container))

    @contextlib.contextmanager
    def reserve_for_backup(self, containers: Sequence[Container]) -> Iterator[asyncio.Event]:
        """Within this context, let a backup freeze and thaw these containers' cgroups by itself.

        None of them may be reserved, or blocked (`are_backups_blocked`). The caller must leave the
        context as soon as the event is set.
        """
        reservation = _Reservation(asyncio.Event(), asyncio.Event())
        for container in containers:
            self._reservations[container.id] = reservation
            container.backup_pauses += 1
        try:
            yield reservation.wanted
        finally:
            for container in containers:
                del self._reservations[container.id]
            reservation.over.set()

    async def wait_for_backup(self, container: Container) -> None:
        """Wait until no backup keeps the container frozen."""
        while reservation := self._reservations.get(container.id):
            await reservation.over.wait()

    def are_backups_blocked(self, container: Container) -> bool:
        """Whether a backup must wait before it may reserve the container."""
        return container.id in self._changing or container.id in self._reservations

    @contextlib.asynccontextmanager
    async def block_backups(self, container: Container) -> AsyncIterator[None]:
        """End a backup's pause of the container, and allow no new one within this context."""
        self._changing.append(container.id)
        try:
            if reservation := self._reservations.get(container.id):
                reservation.wanted.set()
                await reservation.over.wait()
            yield
        finally:
            self._changing.remove(container.id)

    async def _freeze(self, container: Container, frozen: bool) -> None:
        if planned := self._thaws.pop(container.id, None):
            planned.cancel()
        try:
            async with self.block_backups(container):
                await run_in_thread_shielded(self._hierarchy.freeze, self.cgroup(container), frozen)
        except FileNotFoundError:
            raise Conflict(f"container {container.name} is not running") from None
        except (OSError, TimeoutError) as error:
            if frozen or planned:  # a failed attempt may have frozen the container, too
                self.retry_thaw(container)
            verb = "freeze" if frozen else "unfreeze"
            raise ShoalError(f"cannot {verb} container {container.name}: {error}") from error
