"""Runs a long calculation in a thread, so that the event loop keeps serving heartbeats."""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")

STEPS_ON_LOOP = 5000  # comparisons of one object with one value; so many take some milliseconds

# One thread, apart from those for disk I/O: more would only compete with the loop for the GIL.
_thread = ThreadPoolExecutor(1, "calculation")


async def run_cpu_bound(steps: int, work: Callable[[], T]) -> T:
    """Return the result of `work`, which may read only immutable data, such as a store's view.

    `steps` estimates its size. Small work is done at once, because a thread costs more.
    """
    if steps <= STEPS_ON_LOOP:
        return work()
    return await run_in_thread(work)


async def run_in_thread(work: Callable[[], T]) -> T:
    """Do the same as `run_cpu_bound`, for work whose size is not known before."""
    # With the context, because what the store shows depends on the current caller.
    run = contextvars.copy_context().run
    return await asyncio.get_running_loop().run_in_executor(_thread, run, work)
