"""Runs many probes within one deadline."""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from common.waiting import at_most

T = TypeVar("T")
R = TypeVar("R")

_AT_ONCE = 16


async def probe_all(
    targets: Sequence[T], probe: Callable[[T], Awaitable[R | None]], timeout_s: float
) -> list[tuple[T, R]]:
    """Return the targets whose probe has found something in time, each with its result.

    A probe whose connection fails has found nothing.
    """
    # In random order, so that repeated calls reach all targets, even if there are thousands.
    waiting = iter(random.sample(targets, len(targets)))
    found = []

    async def work() -> None:
        for target in waiting:
            with contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
                if result := await probe(target):
                    found.append((target, result))

    async with at_most(timeout_s):
        await asyncio.gather(*(work() for _ in range(_AT_ONCE)))
    return found
