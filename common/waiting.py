"""Waits whose timeout is no error. To wait for changes of the store, see `Store.observe`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import cast


def at_most(timeout_s: float | None) -> contextlib.AbstractAsyncContextManager[None, bool]:
    """Cancel the block after `timeout_s`, and continue behind it. So does any TimeoutError."""
    # For the reason of the type, see `suppressing_contextmanager` in `errors.py`.
    return cast("contextlib.AbstractAsyncContextManager[None, bool]", _at_most(timeout_s))


@contextlib.asynccontextmanager
async def _at_most(timeout_s: float | None) -> AsyncIterator[None]:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            yield


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until `event` is set. Return False if `timeout_s` is over first."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False
