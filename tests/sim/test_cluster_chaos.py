"""Simulates a cluster with a complete leader, agents, users and random failures.

In the end, each slot of a service has one running task, and no other task remains. At no time is an
address or resource assigned twice, or a limit exceeded.
"""

import pytest

from manager.orchestrator import orchestrator
from tests.support.simulation.chaos_seeds import chaos_seeds
from tests.support.simulation.cluster_chaos import run

SEEDS = chaos_seeds("CLUSTER_SEEDS", 2)
STEPS = 60


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", SEEDS)
async def test_the_cluster_reaches_the_wanted_state_after_random_failures(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With odd seeds, all services count as large ones, whose tasks are checked in parts."""
    if seed % 2:
        monkeypatch.setattr(orchestrator, "LARGE", 0)
    managers = 3 if seed % 3 == 0 else 1
    assert await run(seed, STEPS, managers) == []
