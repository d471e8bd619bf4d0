"""Keeps a cancellation from coming between a change on disk and its note in memory."""

import asyncio
from collections.abc import Coroutine


async def run_uninterrupted(work: Coroutine[None, None, None]) -> None:
    """Run `work` to its end. If the caller is cancelled meanwhile, raise CancelledError then."""
    working, is_cancelled = asyncio.get_running_loop().create_task(work), False
    while not working.done():
        try:
            await asyncio.wait([working])
        except asyncio.CancelledError:
            is_cancelled = True
    if is_cancelled and not working.cancelled():
        working.exception()  # read the error; otherwise, asyncio logs that nobody has read it
        raise asyncio.CancelledError
    working.result()
