"""Simulates services with local volumes under random failures.

Each volume has one writer at a time, and no task starts on empty or older files.
"""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from manager.dispatcher.assignments import volume_fence as leader_fence
from manager.orchestrator import orchestrator
from manager.volume_rules import sharing
from tests.support.simulation.data_chaos import run
from worker.agent import volume_fence as agent_fence

Patch = pytest.MonkeyPatch
FIRST = int(os.environ.get("SEED") or 0)
SEEDS = 1 if os.environ.get("SEED") else int(os.environ.get("CLUSTER_SEEDS", "4"))
STEPS = 60


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
async def test_volumes_keep_their_data(tmp_path: Path, seed: int, monkeypatch: Patch) -> None:
    """With odd seeds, all services count as large ones, whose tasks are checked in parts."""
    if seed % 2:
        monkeypatch.setattr(orchestrator, "LARGE", 0)
    assert await run(tmp_path, seed, STEPS) == [], f"make sim SEED={seed} TEST=keep_their_data"


def nothing_waits_for_a_volume(patch: Patch) -> None:
    patch.setattr(agent_fence.VolumeFence, "start_blocker", lambda *_: "")
    patch.setattr(leader_fence.VolumeFence, "put_task", lambda *_: None)


def tasks_leave_their_home(patch: Patch) -> None:
    patch.setattr(sharing, "cluster_policy", lambda _: "anywhere")


@pytest.mark.parametrize(
    ("defect", "words"),
    [(nothing_waits_for_a_volume, "second writer"), (tasks_leave_their_home, "older files")],
)
async def test_the_simulation_finds_an_added_defect(
    tmp_path: Path, monkeypatch: Patch, defect: Callable[[Patch], None], words: str
) -> None:
    defect(monkeypatch)
    for seed in range(4):
        (directory := tmp_path / str(seed)).mkdir()
        if any(words in what for what in await run(directory, seed, STEPS)):
            return
    pytest.fail("not found in 4 runs")
