"""Tests the usage of a task whose container ends while it is measured."""

import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from common.model.base import ZERO_TIME
from worker.agent.executor import EngineExecutor
from worker.engine.stats_and_top import stats_json


@pytest.mark.parametrize(
    "result",
    [OSError(errno.ENODEV, "No such device"), stats_json(None, "web", "c1", 0, ZERO_TIME)],
)
async def test_a_task_whose_cgroup_is_removed_has_no_usage(result):
    found = SimpleNamespace(id="c1", task_id="t1", state="running")
    statistics = SimpleNamespace(stats=AsyncMock(side_effect=[result]))
    engine = SimpleNamespace(list=lambda all: [found], find=lambda _: found, statistics=statistics)
    executor = EngineExecutor(engine, None, None, None, None, peers=None, sockets=None)
    assert await executor.usage("t1") is None
