"""Plays a few sequences of `make sequence-finder`."""

import pytest

from manager.deployments import pinned_versions
from tests.support.finders.arguments import FIRST_SIDECAR_SEED
from tests.support.finders.sequence_finder.judge import findings
from tests.support.finders.sequence_finder.play import play
from tests.support.finders.sequence_finder.steps import DETOURS, draw_steps


async def findings_of(steps):
    direct = await play(steps, with_detours=False)
    return list(findings(direct, await play(steps, with_detours=True)))


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(len(DETOURS)), ids=DETOURS)
async def test_detours_change_nothing(seed):
    assert await findings_of(draw_steps(seed)) == []


@pytest.mark.release_check
@pytest.mark.parametrize("seed", range(FIRST_SIDECAR_SEED, FIRST_SIDECAR_SEED + len(DETOURS)))
async def test_detours_change_nothing_for_sidecars(seed):
    assert await findings_of(draw_steps(seed)) == []


@pytest.mark.release_check
async def test_it_finds_a_secret_that_env_set_ships(monkeypatch):
    monkeypatch.setattr(pinned_versions, "pin_old_versions", lambda view, copy: copy)
    found = await findings_of(["with", "edit:key", "deploy:web", "set:COLOUR"])
    assert {finding.rule for finding in found} == {"env set changes something else"}
