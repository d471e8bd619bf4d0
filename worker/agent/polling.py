"""The limits and the polling rule that the parts of the agent share. All times are in seconds."""

import asyncio
from collections.abc import Awaitable, Callable

HANGS_S = 300.0  # a task fails if one step of its start takes longer
BRIEF_S = 1.0  # the wait for something that the agent can do without
POLL_MIN_S = 0.02
POLL_MAX_S = 1.0


def poll_interval_s(waited_s: float) -> float:
    """Return the pause before the next poll. It makes a wait about a tenth longer at most."""
    return min(max(waited_s / 10, POLL_MIN_S), POLL_MAX_S)


async def poll_until(is_done: Callable[[], Awaitable[bool]]) -> None:
    """Wait until `is_done` returns true. This is for changes that cause no event."""
    now = asyncio.get_running_loop().time
    began = now()
    while not await is_done():  # noqa: ASYNC110
        await asyncio.sleep(poll_interval_s(now() - began))
