"""Keeps the progress of a move or restore for any number of clients, which come and go."""

import asyncio
import datetime as dt
from collections.abc import AsyncGenerator

from common.model.volume_move_result import VolumeOutcome
from manager.volume_operations.prepared_change import Progress

STEPS_MAX = 200  # further steps are left out


class ProgressLog:
    """Each client gets all steps, but only the newest number of copied bytes."""

    def __init__(self) -> None:
        self.end: Progress | None = None  # the last report
        self._steps: list[Progress] = []
        self._amount: Progress | None = None  # of the last step
        self._news = asyncio.Event()  # replaced after each report

    @property
    def steps(self) -> list[str]:
        return [progress.step for progress in self._steps if progress.step]

    def add(self, progress: Progress) -> None:
        """Pass on a report. Reports after the last one are ignored."""
        if self.end is not None:
            return
        if progress.error or progress.is_done:
            self.end = progress
        elif not (progress.step or progress.id or progress.has_begun):
            self._amount = progress
        elif len(self._steps) < STEPS_MAX:
            self._steps.append(progress)
            self._amount = None
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def follow(self) -> AsyncGenerator[Progress, None]:
        """Yield the reports so far, and then new ones, up to the last."""
        count, amount = 0, None
        while True:
            if count < len(self._steps):
                count += 1
                yield self._steps[count - 1]
            elif self.end is not None:
                yield self.end
                return
            elif self._amount is not None and self._amount is not amount:
                amount = self._amount
                yield amount
            else:
                await self._news.wait()

    async def wait_for_error(self) -> str:
        """Wait for the last report, and return its error."""
        while self.end is None:
            await self._news.wait()
        return self.end.error


async def replay_progress(outcome: VolumeOutcome) -> AsyncGenerator[Progress, None]:
    """Yield the reports of a change that has ended."""
    when = f"{outcome.created_at.astimezone(dt.UTC):%Y-%m-%d %H:%M:%S} UTC"
    yield Progress(id=outcome.id, step=f"the {outcome.title} ended at {when}")
    for line in outcome.lines:
        yield Progress(step=line)
    yield Progress(error=outcome.error, is_done=not outcome.error)
