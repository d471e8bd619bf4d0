"""Runs one sequence in virtual time, and shrinks a sequence that fails."""

import asyncio
import logging
import traceback
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.finders.shrinking import shrink_steps
from tests.support.finders.volume_finder.judge import Broken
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
    logging.disable(logging.ERROR)  # the leader logs each move that a fault has ended
    try:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return runner.run(_run(steps))
    finally:
        logging.disable(logging.NOTSET)


async def _run(steps: Sequence[str]) -> Outcome:
    log: list[str] = []
    broken = None
    try:
        async with asyncio.TaskGroup() as group:
            user = User(group, log)
            await user.begin()
            for step in steps:
                await user.step(step)
            await user.end()
            await user.cluster.end_term()
    except ExceptionGroup as errors:
        broken = _finding(errors)
    await user.cluster.store.close()
    return Outcome(broken, log, user.judge.starts)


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
