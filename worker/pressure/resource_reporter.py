"""Follows the peaks of this node's tasks, and tells the leader what is left for new ones."""

import asyncio
import dataclasses
import heapq
from collections import deque
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from common.protocol.node_resources import REPORTED_TASKS_MAX, ResourceReport, TaskMemory

WARM_UP_S = 120.0  # for so long after its start, a task may still grow to its usual size
PEAK_MINUTES = 10  # so long a peak counts as recent
_MIB = 1 << 20
_TIGHT = 2048 * _MIB  # with less available memory, samples are taken more often
_TIGHT_SAMPLE_S = 1.0
_CALM_SAMPLE_S = 5.0
_HELD_SAMPLES = 3  # a peak lasts for so many samples; a runaway is killed at its highest one


@dataclasses.dataclass(frozen=True)
class Measurement:
    """A report whose tasks have no peaks yet, and task id -> seconds since the task's start."""

    report: ResourceReport
    ages_s: dict[str, float]


class _Peaks:
    """The recent use of one task."""

    def __init__(self) -> None:
        self._samples = deque([0], maxlen=_HELD_SAMPLES)
        self._by_minute: dict[int, int] = {}
        self._start_peak = 0

    def add(self, task: TaskMemory, age_s: float) -> TaskMemory:
        """Record a sample, and return it with the peaks."""
        self._samples.append(task.used)
        held = min(self._samples)
        minute = int(age_s // 60)
        if minute not in self._by_minute:
            recent = range(minute - PEAK_MINUTES + 1, minute)
            self._by_minute = {at: peak for at, peak in self._by_minute.items() if at in recent}
        self._by_minute[minute] = max(self._by_minute.get(minute, 0), held)
        is_warming_up = age_s < WARM_UP_S
        if is_warming_up:
            self._start_peak = max(self._start_peak, held)
        peak = max(self._by_minute.values())
        return replace(task, peak=peak, start_peak=self._start_peak, is_warming_up=is_warming_up)


class ResourceReporter:
    """Measures all the time, so that a new leader gets the peaks with the node's hello."""

    def __init__(self, measure: Callable[[], Measurement]) -> None:
        self._measure = measure
        self._peaks: dict[str, _Peaks] = {}  # by task id
        self._sampled = asyncio.Event()
        self.latest: ResourceReport | None = None

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            is_tight = self.latest is None or self.latest.memory_available < _TIGHT
            await asyncio.sleep(_TIGHT_SAMPLE_S if is_tight else _CALM_SAMPLE_S)
            self.sample()

    def sample(self) -> None:
        measured = self._measure()
        tasks = heapq.nlargest(REPORTED_TASKS_MAX, measured.report.tasks, lambda task: task.used)
        self._peaks = {task.task_id: self._peaks.get(task.task_id) or _Peaks() for task in tasks}
        followed = (self._peaks[t.task_id].add(t, measured.ages_s[t.task_id]) for t in tasks)
        self.latest = replace(measured.report, tasks=tuple(followed))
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
    before = {task.task_id: task for task in old.tasks}
    return (
        (old.memory_total, old.disk_total) != (new.memory_total, new.disk_total)
        or _differs(old.memory_available, new.memory_available)
        or _differs(old.swap_free, new.swap_free)
        or _differs(old.disk_available, new.disk_available)
        or before.keys() != {task.task_id for task in new.tasks}
        or any(_has_task_changed(before[task.task_id], task) for task in new.tasks)
    )


def _has_task_changed(old: TaskMemory, new: TaskMemory) -> bool:
    return (
        old.is_warming_up != new.is_warming_up
        or _differs(old.used, new.used)
        or _differs(old.peak, new.peak)
    )


def _differs(old: int, new: int) -> bool:
    return bool(old) != bool(new) or abs(new - old) > max(8 * _MIB, old // 16)
