"""Limits how many operations of one kind run at the same time on a node."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator

_MIN = 2  # with a single CPU, there are two slots, because an operation may just be waiting


class ConcurrencyLimit:
    """A limited number of slots for short operations. Further operations wait in their order."""

    def __init__(self, most_s: float, count: int = 0) -> None:
        """Create `count` slots. 0 stands for the number of CPUs, but at least two.

        `most_s` is the longest time in seconds for which an operation holds its slot. After this
        time, another operation may begin, because the first one may hang.
        """
        self._most_s = most_s
        self._free = asyncio.Semaphore(count or max(os.cpu_count() or 1, _MIN))

    @contextlib.asynccontextmanager
    async def acquire(self) -> AsyncIterator[None]:
        """Wait for a slot, and hold it within this context, but at most for `most_s` seconds."""
        await self._free.acquire()
        held = True

        def release() -> None:
            nonlocal held
            if held:
                held = False
                self._free.release()

        timer = asyncio.get_running_loop().call_later(self._most_s, release)
        try:
            yield
        finally:
            timer.cancel()
            release()
