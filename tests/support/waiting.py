"""Waits for changes that have no event, by checking a condition repeatedly.

An error of the condition ends the wait. To wait for a lab whose daemons may not answer yet, use
`wait_until` of `lab/api.py`. A deadline only names what hangs; it measures nothing.
"""

import asyncio
import math
import time
from collections.abc import Callable

Condition = Callable[[], object]


class DeadlineExceeded(AssertionError):
    """A condition was still false at its deadline."""


async def until(
    condition: Condition, what: str = "", *, deadline_s: float = math.inf, period_s: float = 0.01
) -> None:
    """Wait on the event loop's clock, which may be virtual. Raises DeadlineExceeded."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    while not condition():
        _check_deadline(loop.time() - began_s, deadline_s, what or condition)
        await asyncio.sleep(period_s)


def block_until(
    condition: Condition, what: str = "", *, deadline_s: float, period_s: float = 0.01
) -> float:
    """Wait in real time, and return how many seconds that took. Raises DeadlineExceeded."""
    began_s = time.monotonic()
    while not condition():
        _check_deadline(time.monotonic() - began_s, deadline_s, what or condition)
        time.sleep(period_s)
    return time.monotonic() - began_s


def _check_deadline(waited_s: float, deadline_s: float, what: str | Condition) -> None:
    if waited_s >= deadline_s:
        raise DeadlineExceeded(f"not within {deadline_s:g} s: {what}")
