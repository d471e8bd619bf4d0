import asyncio

import pytest

from common.waiting import at_most, wait_for_event


async def test_a_wait_tells_whether_the_event_came_in_time():
    event = asyncio.Event()
    assert not await wait_for_event(event, 0)
    asyncio.get_running_loop().call_soon(event.set)
    assert await wait_for_event(event, None)
    assert await wait_for_event(event, 0)


async def test_a_timeout_ends_only_its_own_block():
    passed = []
    async with at_most(0.01):
        async with at_most(0):
            await asyncio.Event().wait()
        passed.append("short")
        async with at_most(3600):
            await asyncio.Event().wait()
        passed.append("long")
    assert passed == ["short"]


async def test_other_errors_are_raised():
    with pytest.raises(KeyError):
        async with at_most(1):
            raise KeyError
