"""Runs the network operations of a node one after the other, and each to its end."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from common.errors import Unavailable
from worker.background_tasks import BackgroundTasks
from worker.network.controller.flow_sweeper import FlowSweeper

R = TypeVar("R")


class Operations:
    """The lock and the asyncio tasks of all network operations."""

    sweeper: FlowSweeper  # `NetworkController.open` sets it

    def __init__(self) -> None:
        self.opened = False
        self.lock = asyncio.Lock()
        self.running = BackgroundTasks()

    async def run_in_turn(self, work: Coroutine[Any, Any, R]) -> R:
        """Run an operation after all earlier ones have ended.

        It runs to its end, even if the caller is cancelled. Otherwise, the kernel could be left
        with half of a change.
        """
        if not self.opened:
            work.close()
            raise Unavailable(
                "the networks of this node are not ready; try again when shoald has started"
            )
        return await self.running.finish(self.locked(work), "network operation")

    async def locked(self, work: Coroutine[Any, Any, R]) -> R:
        async with self.lock:
            try:
                return await work
            finally:
                self.sweeper.wake()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        self.running.start(work, "network upkeep")


def refused(what: str, error: OSError) -> Unavailable:
    return Unavailable(f"cannot {what}: {error.strerror or error}")
