"""Requests the CPU and memory use of tasks from their nodes, and stores the latest values."""

import dataclasses
import datetime as dt
from collections.abc import Callable, Iterable, Mapping

from common.protocol.task_usage import (
    TASKS_MAX,
    MeasuredUsage,
    TaskUsage,
    UsageReport,
    UsageRequest,
)

Send = Callable[[str, UsageRequest], bool]


@dataclasses.dataclass(frozen=True, slots=True)
class _Sample:
    at_ns: int
    cpu_ns: int


class TaskUsageCache:
    """The latest CPU and memory use of tasks. It exists only in the leader's memory."""

    def __init__(
        self, send: Send, now: Callable[[], dt.datetime], least: dt.timedelta = dt.timedelta()
    ) -> None:
        """`send` sends a message to the agent of a node.

        It returns False if the agent is not connected.

        `least` is the shortest time over which CPU use is measured. A report that arrives sooner
        after the previous one is ignored.
        """
        self._send = send
        self._now = now
        self._least_ns = least // dt.timedelta(microseconds=1) * 1000
        # Task id -> node id, for the tasks of the last call of `request`
        self._nodes: dict[str, str] = {}
        self._samples: dict[str, _Sample] = {}
        self._used: dict[str, MeasuredUsage] = {}

    def request(self, tasks: Mapping[str, str]) -> None:
        """Request the CPU and memory use of `tasks` from their nodes.

        `tasks` maps task ids to node ids. The values of all other tasks are dropped. Each node is
        asked for at most TASKS_MAX tasks.
        """
        self._nodes = dict(tasks)
        for memory in (self._samples, self._used):
            for id in [id for id in memory if id not in self._nodes]:
                del memory[id]
        by_node: dict[str, list[str]] = {}
        for id, node_id in tasks.items():
            by_node.setdefault(node_id, []).append(id)
        for node_id, ids in by_node.items():
            self._send(node_id, UsageRequest(task_ids=tuple(ids[:TASKS_MAX])))

    def get(self, task_id: str) -> MeasuredUsage | None:
        return self._used.get(task_id)

    def on_report(self, node_id: str, report: UsageReport) -> None:
        """Store a node's report about its own tasks. Values of tasks on other nodes are ignored."""
        for usage in self._own(node_id, report.tasks):
            before = self._samples.get(usage.task_id)
            if before is not None and 0 < report.at_ns - before.at_ns < self._least_ns:
                continue
            self._samples[usage.task_id] = _Sample(report.at_ns, usage.cpu_ns)
            cpus = None if before is None else _rate(before, report.at_ns, usage.cpu_ns)
            memory, swapped = max(usage.memory, 0), max(usage.swapped, 0)
            self._used[usage.task_id] = MeasuredUsage(cpus, memory, self._now(), swapped)

    def _own(self, node_id: str, tasks: Iterable[TaskUsage]) -> Iterable[TaskUsage]:
        return [each for each in tasks if self._nodes.get(each.task_id) == node_id]


def _rate(before: _Sample, at_ns: int, cpu_ns: int) -> float | None:
    """Return how many CPUs were used between two reports.

    Return None if the node's clock or its counter of CPU time was reset.
    """
    time, used = at_ns - before.at_ns, cpu_ns - before.cpu_ns
    return used / time if time > 0 and used >= 0 else None
