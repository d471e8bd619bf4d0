"""Runs the asynchronous tests of this directory in virtual time, except those marked `real_time`.

Property-based tests try the same examples in each run, and may be slow on a busy machine.
"""

import asyncio
from collections.abc import Callable, Mapping

import pytest
from hypothesis import settings

from tests.support.simulation.virtual_time import loop_factories

settings.register_profile("shoal", derandomize=True, deadline=None)
settings.load_profile("shoal")


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return loop_factories(item)
