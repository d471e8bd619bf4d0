"""Finds the tasks whose memory grows steadily. The leader decides whether that is a danger."""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise

from common.protocol.shortages import ENTRIES_MAX, Growth
from worker.engine.container_usage import ContainerUsage

# Only the lowest value of each period counts, which hides garbage collections and bursts.
PERIOD_S = 300
_PERIODS_KEPT = 288  # a day
_PARTS = 6  # a window is cut into so many parts, each of which has to lie above the one before
_PART_LENGTHS = (24, 6, 2, 1)  # in periods, so the windows last 12 hours to 30 minutes
_GROWTH_MIN, _GROWTH_SHARE = 16 << 20, 0.1  # less than either may be noise


class LeakDetector:
    """Follows the memory of this node's tasks. After a restart of the daemon, it begins anew."""

    def __init__(self, report: Callable[[tuple[Growth, ...]], None]) -> None:
        self._report = report
        self._period = 0
        self._floors: dict[str, deque[int]] = {}  # by task id; the last period has not ended

    def add(self, time_s: float, usages: Sequence[ContainerUsage]) -> None:
        """Take a measurement of all running containers."""
        used = {usage.task: _without_files(usage) for usage in usages if usage.task}
        self._floors = {id: self._floors.get(id) or deque(maxlen=_PERIODS_KEPT) for id in used}
        period = int(time_s // PERIOD_S)
        is_new = period != self._period
        self._period = period
        if is_new:
            trends = (find_growth(id, list(floors)) for id, floors in self._floors.items())
            self._report(tuple(filter(None, trends))[:ENTRIES_MAX])
        for id, floors in self._floors.items():
            floors.append(used[id] if is_new or not floors else min(floors.pop(), used[id]))


def _without_files(usage: ContainerUsage) -> int:
    """Return the memory without any cached files, with which a database fills all room."""
    stat = usage.usage.memory_stat
    files = stat.get("total_active_file", stat.get("active_file", 0))
    return max(usage.memory_with_swap - files, 0)


def find_growth(task_id: str, floors: Sequence[int]) -> Growth | None:
    """Return the longest steady growth that lasts until the end of `floors`."""
    for length in _PART_LENGTHS:
        start = len(floors) - _PARTS * length
        if start < 0:
            continue
        parts = [min(floors[at : at + length]) for at in range(start, len(floors), length)]
        if _is_steady(parts) and floors[-1] >= parts[-1] and not _has_been_higher(floors, start):
            # The lowest value of a rising part is at its beginning.
            span_s = (_PARTS * length - 1) * PERIOD_S
            return Growth(task_id=task_id, before=parts[0], now=floors[-1], span_s=span_s)
    return None


def _is_steady(parts: Sequence[int]) -> bool:
    """Whether `parts` rise all the time, and at the end about as fast as at the beginning."""
    rises = [later - earlier for earlier, later in pairwise(parts)]
    return (
        sum(rises) >= max(_GROWTH_MIN, _GROWTH_SHARE * parts[0])
        and min(rises) >= sum(rises) / len(rises) / 2
        and sum(rises[-2:]) >= 0.85 * sum(rises[:2])
    )


def _has_been_higher(floors: Sequence[int], start: int) -> bool:
    """Whether the task has come down by itself from about its present level, before `start`."""
    peak = max(floors[:start], default=0)
    return peak > (floors[start] + floors[-1]) / 2 and floors[-1] <= 1.2 * peak
