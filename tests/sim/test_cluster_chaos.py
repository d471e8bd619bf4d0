"""Simulates a cluster with a complete leader, agents, users and random failures.

In the end, each slot of a service has one running task, and no other task remains. At no time is an
address or resource assigned twice, or a limit exceeded.
"""

import os
from pathlib import Path

import pytest

from manager.orchestrator import orchestrator
from tests.support.simulation.cluster_chaos import run

SEEDS = int(os.environ.get("CLUSTER_SEEDS", "4"))
STEPS = 60


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_the_cluster_reaches_the_wanted_state_after_random_failures(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With odd seeds, all services count as large ones, whose tasks are checked in parts."""
    if seed % 2:
        monkeypatch.setattr(orchestrator, "LARGE", 0)
    assert await run(tmp_path, seed, STEPS) == []
