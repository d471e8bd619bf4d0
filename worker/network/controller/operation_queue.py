"""Runs the network operations of a node one after the other, and each to its end."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from common.errors import Unavailable
from worker.background_tasks import BackgroundTasks

R = TypeVar("R")


class OperationQueue:
    """The lock, tasks and timers of all network operations. `after_each` follows each of them."""

    def __init__(self, after_each: Callable[[], None]) -> None:
        self._after_each = after_each
        self.opened = False
        self._lock = asyncio.Lock()
        self.running = BackgroundTasks()
        self._timers: dict[object, asyncio.TimerHandle] = {}

    async def run_serialized(self, work: Callable[[], Awaitable[R]]) -> R:
        """Run an operation after all earlier ones have ended.

        It runs to its end, even if the caller is cancelled. Otherwise, the kernel could be left
        with half of a change.
        """
        if not self.opened:
            raise Unavailable(
                "the networks of this node are not ready; try again when shoald has started"
            )
        return await self.running.run_shielded(self._locked(work), "network operation")

    async def _locked(self, work: Callable[[], Awaitable[R]]) -> R:
        async with self._lock:
            try:
                return await work()
            finally:
                self._after_each()

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        self.running.start(work, "network upkeep")

    def run_later(self, wait_s: float, work: Callable[[], Awaitable[None]]) -> None:
        """Run an operation in `wait_s` seconds, unless it is planned already."""

        def begin() -> None:
            del self._timers[work]
            if self.opened:
                self.run_in_background(self._locked(work))

        if self.opened and work not in self._timers:
            self._timers[work] = asyncio.get_running_loop().call_later(wait_s, begin)

    async def close(self) -> None:
        """Refuse new operations, drop the planned ones, and wait for the others."""
        self.opened = False
        while self._timers:
            self._timers.popitem()[1].cancel()
        await self.running.wait()


def wrap_os_error(what: str, error: OSError) -> Unavailable:
    return Unavailable(f"cannot {what}: {error.strerror or error}")
