"""Runs this directory's async tests in virtual time, except those marked `real_time`."""

import asyncio
from collections.abc import Callable, Mapping

import pytest

from tests.support.virtual_time import loop_factories


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return loop_factories(item)
