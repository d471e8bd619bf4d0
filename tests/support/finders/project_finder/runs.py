"""Runs one sequence, and shrinks a sequence that fails."""

import asyncio
import os
import traceback
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from unittest import mock

from tests.support.cluster.cluster import simulated_cluster
from tests.support.finders.project_finder.facts import Broken
from tests.support.finders.project_finder.team import Team
from tests.support.finders.shrinking import shrink_steps
from tests.support.simulation.virtual_time import VirtualTimeLoop


class Result(NamedTuple):
    """`log` has each step, and below it, indented, its commands with their output."""

    broken: Broken | None
    log: list[str]

    @property
    def kind(self) -> str:
        return self.broken.kind if self.broken is not None else ""


def run(steps: Sequence[str]) -> Result:
    log = [steps[0]]
    try:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(_play(steps, log))
    except Broken as broken:
        return Result(broken, log)
    except Exception as error:  # noqa: BLE001 - a crash is a finding, too
        return Result(Broken(f"crash ({type(error).__name__})", traceback.format_exc()), log)
    return Result(None, log)


async def _play(steps: Sequence[str], log: list[str]) -> None:
    async with simulated_cluster() as cluster:
        with mock.patch.dict(os.environ, GIT_CEILING_DIRECTORIES=str(cluster.project)):
            team = Team(cluster, steps[0].split()[1:], log)
            for step in steps[1:]:
                await team.step(step)


def shrink(steps: Sequence[str]) -> list[str]:
    """Return a shorter and simpler sequence with the same kind of finding."""
    first = run(steps)
    played = [line for line in first.log if not line.startswith(" ")]
    return shrink_steps(played, lambda other: run(other).kind == first.kind, _simpler, keep_first=1)


def _simpler(step: str) -> Iterator[str]:
    for word in _optional_words(step):
        yield " ".join(other for other in step.split() if other != word)


def _optional_words(step: str) -> list[str]:
    verb, *words = step.split()
    if verb == "start":
        return [word for word in words if word != "git"]
    if verb in ("deploy", "rollback", "rename", "run"):
        return words[1:]
    return [word for word in words if word.startswith("+")]
