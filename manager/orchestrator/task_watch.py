"""Decides how long updates and verdicts watch a new task for a crash. Does no I/O."""

import datetime as dt
from collections.abc import Sequence

from common.health import boot_watch
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import unexpired_deadline
from manager.specs.long_running_services import must_keep_running

# A task without a health check has to run for so long, as in the docker command.
STABLE = dt.timedelta(seconds=5)
_BOOT_LIMIT = dt.timedelta(seconds=boot_watch.STARVED_MAX_S)  # also if its node falls silent
# If the previous release never came to rest either, the CPU says little about a boot.
_BOOT_LIMIT_IF_BUSY = dt.timedelta(seconds=20)
_NEXT_STATUS_CHECK = dt.timedelta(seconds=15)  # a node repeats it every 10 s at the latest


def failed_start_deadline(task: Task, since: dt.datetime) -> dt.datetime:
    """Return when the failed start of `task` counts against an update that began at `since`.

    A resumed update may accept the answer for which the task was held back (--no-compare).
    """
    if task.status.reason is Reason.BAD_RESPONSE and task.updated_at < since:
        return since + _NEXT_STATUS_CHECK
    return since


def has_crashed(service: Service, task: Task) -> bool:
    """Say whether `task` has failed, or has ended although it has to answer."""
    if task.status.state is TaskState.COMPLETE:
        return must_keep_running(service)
    return task.status.state is TaskState.FAILED


def has_done_its_round(service: Service, task: Task) -> bool:
    """Say whether `task` has worked for a while, and then ended as its program is meant to."""
    if task.status.state is not TaskState.COMPLETE or must_keep_running(service):
        return False
    return task.status.ran_s >= STABLE.total_seconds()


def has_kept_running(task: Task) -> bool:
    """Say whether `task` still runs, or has run for a while until it was stopped."""
    if task.status.state is TaskState.SHUTDOWN:
        return task.status.ran_s >= STABLE.total_seconds()
    return task.status.state is TaskState.RUNNING


def predecessor(task: Task, slot_tasks: Sequence[Task]) -> Task | None:
    """Return the task before `task` among those of its slot, which are sorted by age."""
    place = [other.id for other in slot_tasks].index(task.id)
    return slot_tasks[place - 1] if place else None


def running_since(task: Task) -> dt.datetime:
    """Return when `task` began to run. Its node's clock counts only within the leader's times."""
    earliest = task.start_after or task.created_at
    return min(max(task.status.timestamp, earliest), task.updated_at)


def has_proved_its_spec(task: Task, now: dt.datetime) -> bool:
    """Say whether the running `task` is well past its boot."""
    if task.status.reason is Reason.BOOTING:
        return False
    return (now - running_since(task)).total_seconds() >= boot_watch.BOOT_MAX_S


def watched_time(ended: Task) -> dt.timedelta:
    """Return how long a task has run. A worker's crash counts from the end of its boot."""
    return dt.timedelta(seconds=ended.status.ran_s - ended.status.boot_s)


def watch_end(
    service: Service, task: Task, slot_tasks: Sequence[Task], watch: dt.timedelta, now: dt.datetime
) -> dt.datetime | None:
    """Return when the running `task` will have been up for `watch` after its boot; None if it has.

    The report of the boot's end is the last change of `task`.
    """
    before = predecessor(task, slot_tasks)
    if before is not None and before.spec == task.spec and has_done_its_round(service, before):
        return None
    if task.status.reason is not Reason.BOOTING:
        return unexpired_deadline(now, task.updated_at, watch)
    limit = _BOOT_LIMIT
    if before is not None and before.status.reason is Reason.BUSY:
        limit = _BOOT_LIMIT_IF_BUSY
    return unexpired_deadline(now, running_since(task), max(limit, watch))
