"""Pauses and unpauses containers with the cgroup freezer."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from common.errors import Conflict, ShoalError
from worker.background_tasks import BackgroundTasks
from worker.engine.bundle import Bundles
from worker.engine.model.container import Container
from worker.runtime.cgroups import Hierarchy

_THAW_AGAIN_S = 0.2


class Freezer:
    """Freezes containers, and thaws those that a failed request has left frozen."""

    def __init__(
        self,
        *,
        hierarchy: Hierarchy,
        bundles: Bundles,
        background: BackgroundTasks,
        save: Callable[[Container], Awaitable[None]],
        publish: Callable[[Container, str], None],
    ) -> None:
        self._hierarchy = hierarchy
        self._bundles = bundles
        self._background = background
        self._save = save
        self._publish = publish
        self._thaws: dict[str, asyncio.Task[Any]] = {}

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

    async def thaw(self, containers: Iterable[Container]) -> None:
        """Unfreeze these containers. An earlier daemon may have crashed while it paused them."""

        def thaw(cgroups: list[str]) -> None:
            for cgroup in cgroups:
                with contextlib.suppress(OSError):  # the container has just ended
                    self._hierarchy.freeze(cgroup, False)

        await asyncio.to_thread(thaw, [self._bundles.cgroup(container) for container in containers])

    def thaw_later(self, container: Container) -> None:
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
                self.thaw_later(container)

        if container.id not in self._thaws:
            self._thaws[container.id] = self._background.start(thaw(), f"thaw {container.name}")

    async def _freeze(self, container: Container, frozen: bool) -> None:
        if planned := self._thaws.pop(container.id, None):
            planned.cancel()
        try:
            await asyncio.to_thread(self._hierarchy.freeze, self._bundles.cgroup(container), frozen)
        except FileNotFoundError:
            raise Conflict(f"container {container.name} is not running") from None
        except (OSError, TimeoutError) as error:
            if frozen or planned:  # a failed attempt may have frozen the container, too
                self.thaw_later(container)
            verb = "freeze" if frozen else "unfreeze"
            raise ShoalError(f"cannot {verb} container {container.name}: {error}") from error
