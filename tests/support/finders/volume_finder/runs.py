"""Runs one sequence in virtual time, and shrinks a sequence that fails."""

import asyncio
import contextlib
import traceback
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest

from tests.support.cluster.cluster import LONE_MANAGER, simulated_cluster
from tests.support.finders.shrinking import shrink_steps
from tests.support.finders.volume_finder import delays, witness
from tests.support.finders.volume_finder.cluster import Cluster
from tests.support.finders.volume_finder.judge import Broken, Judge
from tests.support.finders.volume_finder.user import User
from tests.support.simulation.virtual_time import VirtualTimeLoop


class Outcome(NamedTuple):
    """`log` has each step with the output of its commands. `starts` counts started tasks."""

    broken: Broken | None
    log: list[str]
    starts: int

    @property
    def kind(self) -> str:
        return self.broken.kind if self.broken is not None else ""


def run(steps: Sequence[str]) -> Outcome:
    log: list[str] = []
    judge = Judge()
    try:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(_play(steps, judge, log))
    except Exception as error:  # noqa: BLE001 - a crash is a finding, too
        return Outcome(_finding(error), log, judge.starts)
    return Outcome(None, log, judge.starts)


async def _play(steps: Sequence[str], judge: Judge, log: list[str]) -> None:
    with contextlib.ExitStack() as open_files, pytest.MonkeyPatch.context() as patch:
        async with simulated_cluster(managers=0, raft=LONE_MANAGER) as simulated:
            cluster = Cluster(simulated)
            delays.slow_down(cluster, patch)
            witness.report_to(judge, cluster, patch)
            await cluster.form(open_files)
            user = User(cluster, judge, log)
            await user.begin()
            try:
                for step in steps:
                    await user.step(step)
                await user.end()
            finally:
                cluster.raise_errors()  # they come first, and may have caused the other one


def _finding(error: BaseException) -> Broken:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, Broken):
        return error
    return Broken(f"crash ({type(error).__name__})", "".join(traceback.format_exception(error)))


def shrink(steps: Sequence[str]) -> list[str]:
    """Return a shorter and simpler sequence with the same kind of finding."""
    first = run(steps)
    played = sum(not line.startswith((" ", "(")) for line in first.log)
    return shrink_steps(steps[:played], lambda other: run(other).kind == first.kind, _simpler)


def _simpler(step: str) -> Iterator[str]:
    words = step.split()
    for at, word in enumerate(words):
        if word.startswith(("~", "--no-prune", "--docker")) or "=" in word:
            yield " ".join(words[:at] + words[at + 1 :])
