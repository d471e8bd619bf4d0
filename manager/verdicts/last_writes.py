"""Says whether a task may have to restart on what its predecessor writes as it stops. Does no I/O.

On an unwritten volume, each of them has its own directory (`worker/engine/kept_volumes.py`).
"""

import datetime as dt
from collections.abc import Iterator, Sequence

from common.model.task import Task, TaskState
from common.volumes.anonymous_volumes import APART_PREFIX
from manager.orchestrator.reconcile_state import should_run, unexpired_deadline

# Outlasts the default stop grace period. A worker with an unused volume may take hours to stop.
_UNWRITTEN_WAIT = dt.timedelta(seconds=15)
_REPORT_DELAY = dt.timedelta(seconds=2)  # between the reports of the end and of the restart


def are_awaited(tasks: Sequence[Task], now: dt.datetime) -> bool:
    """Say whether it is too early for a verdict on the `tasks` of a service."""
    for old, path in _predecessors(tasks):
        is_written = path not in old.status.unwritten_volumes
        if old.status.state.on_node:
            if is_written or unexpired_deadline(now, old.updated_at, _UNWRITTEN_WAIT):
                return True
        elif is_written and unexpired_deadline(now, old.updated_at, _REPORT_DELAY):
            return True
    return False


def open_paths(tasks: Sequence[Task]) -> list[str]:
    """Return the volumes' paths at which a write of a stopping task would cause a restart."""
    return sorted({path for old, path in _predecessors(tasks) if old.status.state.on_node})


def _predecessors(tasks: Sequence[Task]) -> Iterator[tuple[Task, str]]:
    """Yield each replaced task whose successor has a directory of its own, and the path.

    Only the task that came second reports that. It is the old one if it has served first.
    """
    for second in tasks:
        lines = (line for line in second.status.kept_files if line.startswith(APART_PREFIX))
        for path in (line.removeprefix(APART_PREFIX) for line in lines):
            volume = second.status.anonymous_volumes.get(path)
            for first in tasks:
                is_beside = first.created_at < second.created_at and first.node_id == second.node_id
                if not is_beside or first.status.anonymous_volumes.get(path) != volume:
                    continue
                if should_run(second) and not should_run(first):
                    yield first, path
                elif should_run(first) and not should_run(second) and _may_be_old(second, first):
                    yield second, path


def _may_be_old(task: Task, other: Task) -> bool:
    """Whether `task` may have served before `other`. Their times are from the same node."""
    if task.status.state is TaskState.RUNNING:
        return task.status.timestamp < other.status.timestamp
    return task.status.ran_s > 0
