"""Runs this directory's async tests in virtual time, except those marked `real_time`."""

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping

import pytest

from manager.dry_run import simulation
from tests.support.simulation.verdicts import record_false_successes
from tests.support.simulation.virtual_time import loop_factories


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return loop_factories(item)


@pytest.fixture(autouse=True)
def dry_runs_without_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deadline is in real time, and in CI the simulations may wait long for the CPU."""
    monkeypatch.setattr(simulation, "DEADLINE_S", math.inf)


@pytest.fixture(autouse=True)
def no_false_success(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    found = record_false_successes(monkeypatch)
    yield
    assert not found, f"the judge said ready, but the diagnosis has errors: {sorted({*found})}"
