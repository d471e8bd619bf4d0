"""Runs the asynchronous tests of this directory in virtual time, except those marked `real_time`.

Property-based tests try the same examples in each run, and may be slow on a busy machine.
"""

import asyncio
import sys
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


def pytest_runtest_logfinish() -> None:
    """Free the test's web applications, of which aiohttp would keep hundreds in a cache.

    Each API has 10,000 objects, so a full garbage collection would soon take seconds.
    """
    if web_app := sys.modules.get("aiohttp.web_app"):
        web_app._cached_build_middleware.cache_clear()
