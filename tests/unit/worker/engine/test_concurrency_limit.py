"""Tests the limit for operations of one kind that start at the same time."""

import asyncio

from worker.engine.concurrency_limit import ConcurrencyLimit


async def _start_times(slots: ConcurrencyLimit, count: int, took_s: float) -> list[float]:
    """Return the seconds at which `count` operations start that were requested at once."""
    loop, found = asyncio.get_running_loop(), list[float]()

    async def work() -> None:
        async with slots.acquire():
            found.append(loop.time())
            await asyncio.sleep(took_s)

    await asyncio.gather(*(work() for _ in range(count)))
    return found


async def test_operations_above_the_limit_wait_for_a_free_slot() -> None:
    assert await _start_times(ConcurrencyLimit(1, 2), 6, 0.25) == [0, 0, 0.25, 0.25, 0.5, 0.5]


async def test_a_hanging_operation_loses_its_slot_after_the_time_limit() -> None:
    slots = ConcurrencyLimit(1, 2)
    assert await _start_times(slots, 6, 30) == [0, 0, 1, 1, 2, 2]
    begin = asyncio.get_running_loop().time()  # each slot was released exactly once
    assert [at - begin for at in await _start_times(slots, 3, 0.5)] == [0, 0, 0.5]
