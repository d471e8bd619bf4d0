"""Messages about the resource use of tasks, for autoscaling."""

import dataclasses
import datetime as dt

import msgspec

TASKS_MAX = 2000  # maximum number of tasks in one request


class UsageRequest(msgspec.Struct, frozen=True, kw_only=True, tag="usage"):
    """Ask an agent for the resource use of these tasks."""

    task_ids: tuple[str, ...]


class TaskUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The resource use of a task.

    `cpu_ns` is the CPU time since the last start of its container. `memory` is in bytes, without
    cached files that were not used lately, and without the `swapped` bytes.
    """

    task_id: str
    cpu_ns: int
    memory: int
    swapped: int = 0


class UsageReport(msgspec.Struct, frozen=True, kw_only=True, tag="usage-is"):
    """The resource use of the tasks on a node.

    `at_ns` is the time on the node's monotonic clock.
    """

    at_ns: int
    tasks: tuple[TaskUsage, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class MeasuredUsage:
    """The resource use of a task, as the manager calculates it from two reports.

    `cpus` is the average between the two reports, or None if it is unknown. `at` is the time of the
    last report.
    """

    cpus: float | None
    memory: int
    at: dt.datetime
    swapped: int = 0
