"""Runs coroutines in the background, and cancels them when their owner is closed."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any, TypeVar

from common.errors import MACHINE_ERRORS

T = TypeVar("T")
_log = logging.getLogger(__name__)


class BackgroundTasks:
    """Runs coroutines in the background. `close` cancels those that still run.

    Errors of coroutines that were started with `start` are logged.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def count(self) -> int:
        return len(self._tasks)

    def start(self, work: Coroutine[Any, Any, Any], name: str) -> "asyncio.Task[Any]":
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    async def run_shielded(
        self, work: Coroutine[Any, Any, T], name: str, enough: "asyncio.Future[T] | None" = None
    ) -> T:
        """Run `work` to its end, even if the caller is cancelled, and return its result.

        Use this method if `work` must not stop halfway; only `close` cancels it. If the future
        `enough` is done before `work`, return the result of `enough`, and let `work` continue in
        the background.
        """
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if enough is not None:
            await asyncio.wait((task, enough), return_when=asyncio.FIRST_COMPLETED)
            if enough.done():
                return enough.result()
        return await asyncio.shield(task)

    def _done(self, task: "asyncio.Task[Any]") -> None:
        self._tasks.discard(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        if isinstance(error, OSError) and error.errno in MACHINE_ERRORS:
            _log.error("%s failed: %s", task.get_name(), error)
        else:
            _log.error("%s failed", task.get_name(), exc_info=error)

    async def wait(self) -> None:
        """Wait until all coroutines have ended, including those that they start."""
        # Leave out those that have ended: since Python 3.12, `gather` returns at once for them, so
        # the loop would never end.
        while running := [task for task in self._tasks if not task.done()]:
            await asyncio.gather(*running, return_exceptions=True)

    async def close(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
