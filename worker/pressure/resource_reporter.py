"""Tells the leader what this node's tasks use, and what is left for new ones."""

import asyncio
import heapq
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from common.protocol.node_resources import REPORTED_TASKS_MAX, ResourceReport

_MIB = 1 << 20
_TIGHT = 2048 * _MIB  # with less available memory, samples are taken more often
_TIGHT_SAMPLE_S = 1.0
_CALM_SAMPLE_S = 5.0


class ResourceReporter:
    """Measures all the time, so that a new leader gets a report with the node's hello."""

    def __init__(self, measure: Callable[[], ResourceReport]) -> None:
        self._measure = measure
        self._sampled = asyncio.Event()
        self.latest: ResourceReport | None = None

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            is_tight = self.latest is None or self.latest.memory_available < _TIGHT
            await asyncio.sleep(_TIGHT_SAMPLE_S if is_tight else _CALM_SAMPLE_S)
            self.sample()

    def sample(self) -> None:
        report = self._measure()
        tasks = heapq.nlargest(REPORTED_TASKS_MAX, report.tasks, lambda task: task.used)
        self.latest = replace(report, tasks=tuple(tasks))
        self._sampled.set()

    async def send_changes(
        self, sent: ResourceReport | None, send: Callable[[ResourceReport], Awaitable[None]]
    ) -> None:
        """Send each report that matters, until cancelled. The leader already has `sent`."""
        while True:
            await self._sampled.wait()
            self._sampled.clear()
            if self.latest is not None and (sent is None or has_changed(sent, self.latest)):
                sent = self.latest
                await send(sent)


def has_changed(old: ResourceReport, new: ResourceReport) -> bool:
    """Whether `new` differs from `old` by enough to change where a task goes."""
    before = {task.task_id: task.used for task in old.tasks}
    return (
        (old.memory_total, old.disk_total) != (new.memory_total, new.disk_total)
        or _differs(old.memory_available, new.memory_available)
        or _differs(old.swap_free, new.swap_free)
        or _differs(old.disk_available, new.disk_available)
        or before.keys() != {task.task_id for task in new.tasks}
        or any(_differs(before[task.task_id], task.used) for task in new.tasks)
    )


def _differs(old: int, new: int) -> bool:
    return bool(old) != bool(new) or abs(new - old) > max(8 * _MIB, old // 16)
