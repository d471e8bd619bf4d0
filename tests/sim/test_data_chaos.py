"""Simulates services with local volumes under random failures.

Each volume has one writer at a time, and no task starts on empty or older files.
"""

from collections.abc import Callable

import pytest

from manager.dispatcher.assignments import volume_fence as leader_fence
from manager.orchestrator import orchestrator
from manager.volume_rules import sharing
from tests.support.ci_sample import first_in_ci
from tests.support.simulation.chaos_seeds import chaos_seeds
from tests.support.simulation.data_chaos import run
from worker.agent import volume_fence as agent_fence

Patch = pytest.MonkeyPatch
SEEDS = chaos_seeds("CLUSTER_SEEDS", 2)
STEPS = 60


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", SEEDS)
async def test_volumes_keep_their_data(seed: int, monkeypatch: Patch) -> None:
    """With odd seeds, all services count as large ones, whose tasks are checked in parts."""
    if seed % 2:
        monkeypatch.setattr(orchestrator, "LARGE", 0)
    managers = 3 if seed % 3 == 0 else 1
    assert await run(seed, STEPS, managers) == [], f"make sim SEED={seed} TEST=keep_their_data"


def nothing_waits_for_a_volume(patch: Patch) -> None:
    patch.setattr(agent_fence.VolumeFence, "start_blocker", lambda *_: "")
    patch.setattr(leader_fence.VolumeFence, "put_task", lambda *_: None)


def tasks_leave_their_home(patch: Patch) -> None:
    patch.setattr(sharing, "cluster_policy", lambda _: "anywhere")


@pytest.mark.parametrize(
    ("defect", "words"),
    first_in_ci(
        (nothing_waits_for_a_volume, "second writer"), (tasks_leave_their_home, "older files")
    ),
)
async def test_the_simulation_finds_an_added_defect(
    monkeypatch: Patch, defect: Callable[[Patch], None], words: str
) -> None:
    defect(monkeypatch)
    for seed in range(4):
        if any(words in what for what in await run(seed, STEPS)):
            return
    pytest.fail("not found in 4 runs")
