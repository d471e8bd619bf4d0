"""Tests how soon a leader starts its components again after a failure."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from common.errors import Conflict
from manager.manager import BACKOFF_MAX_S, BACKOFF_MIN_S, FAILURES_S, Manager
from tests.support.fakes.memory_proposer import memory_store


@pytest.mark.parametrize(
    ("works_s", "pause_s"), [(0.0, BACKOFF_MAX_S), (3600.0, BACKOFF_MIN_S)], ids=["never", "mostly"]
)
async def test_components_that_worked_for_long_start_again_soon(
    works_s: float, pause_s: float
) -> None:
    loop = asyncio.get_running_loop()
    starts: list[float] = []
    enough = asyncio.Event()

    async def lead_once(*_: object) -> None:
        starts.append(loop.time())
        if len(starts) == 10:
            enough.set()
        await asyncio.sleep(works_s)
        raise RuntimeError("a component has failed")

    async def transfer() -> None:
        raise Conflict("there is no other manager")

    manager: Any = SimpleNamespace(
        _lead_once=lead_once, raft=SimpleNamespace(transfer_leadership=transfer)
    )
    manager.store = memory_store()
    manager._failed_at = []
    manager._last_leader = SimpleNamespace(take_leaderless_period=lambda: None)
    leading = loop.create_task(Manager._lead(manager, 1))
    await enough.wait()
    leading.cancel()
    assert starts[-1] - starts[-2] == pytest.approx(works_s + pause_s)
    assert bool(Manager.warnings.fget(manager)) == (works_s == 0)
    await asyncio.sleep(FAILURES_S)
    assert not Manager.warnings.fget(manager)
