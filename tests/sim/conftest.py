"""Runs this directory's async tests in virtual time, except those marked `real_time`."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

import pytest

from tests.support.simulation.verdicts import record_false_successes
from tests.support.simulation.virtual_time import loop_factories


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return loop_factories(item)


@pytest.fixture(autouse=True)
def no_false_success(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    found = record_false_successes(monkeypatch)
    yield
    assert not found, f"the judge said ready, but the diagnosis has errors: {sorted({*found})}"
