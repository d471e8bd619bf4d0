"""Tests both ways to wait, each on a virtual clock."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support import waiting


@pytest.fixture(params=["until", "block_until"])
def wait(request, monkeypatch):
    """Return a function that checks each second for three seconds, and returns the time taken."""
    pauses = []
    clock = SimpleNamespace(monotonic=lambda: 100 + sum(pauses), sleep=pauses.append)
    monkeypatch.setattr(waiting, "time", clock)

    async def wait(condition):
        if request.param == "block_until":
            return waiting.block_until(condition, "a leader", deadline_s=3, period_s=1)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        await waiting.until(condition, "a leader", deadline_s=3, period_s=1)
        return loop.time() - began_s

    return wait


@pytest.mark.parametrize("seconds", [0, 1, 3])
async def test_the_wait_ends_as_soon_as_the_condition_is_true(wait, seconds):
    condition = Mock(side_effect=[False] * seconds + [True])
    assert await wait(condition) == seconds


async def test_the_deadline_names_what_has_not_happened(wait):
    too_late = Mock(side_effect=[False] * 4 + [True])
    with pytest.raises(waiting.DeadlineExceeded, match="not within 3 s: a leader"):
        await wait(too_late)


async def test_an_error_of_the_condition_ends_the_wait(wait):
    with pytest.raises(TimeoutError):
        await wait(Mock(side_effect=[False, TimeoutError, True]))
