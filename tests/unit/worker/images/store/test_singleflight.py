"""Tests operations whose result several callers share, and which callers may cancel."""

import asyncio
from typing import Any

import pytest

from worker.images.store.singleflight import Report, SingleFlight


def ignore_progress(item: dict[str, Any]) -> None: ...


async def test_a_cancelled_download_ends_before_the_same_download_restarts() -> None:
    flights: SingleFlight[int] = SingleFlight()
    seen: list[str] = []

    async def work(_: Report) -> int:
        seen.append("begins")
        try:
            await asyncio.sleep(10)
        finally:
            await asyncio.sleep(5)  # like a thread, which cannot be cancelled
            seen.append("ends")
        return 7

    loop = asyncio.get_running_loop()
    first = loop.create_task(flights.run("a", work, ignore_progress))
    await asyncio.sleep(1)
    first.cancel()
    await asyncio.sleep(1)
    assert await flights.run("a", work, ignore_progress) == 7
    assert seen == ["begins", "ends"] * 2
    with pytest.raises(asyncio.CancelledError):
        await first
    assert "a" not in flights
