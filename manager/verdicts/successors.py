"""Decides whether a crash during a change was a single event. Does no I/O.

It was, if the next task of the slot runs clearly longer than the crashed one did.
"""

import datetime as dt
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import START_FAILED, Reason
from manager.orchestrator import task_watch
from manager.orchestrator.reconcile_state import TaskPlan, has_exited, unexpired_deadline

LONGER = 1.5  # the next boot can take so much longer on a busy machine
RAN_MAX_S = 180.0  # nobody waits for the successor of a task that has run longer
_DELAY_MAX = dt.timedelta(seconds=30)  # nor does a paused update for a later second attempt


class Succession(NamedTuple):
    crashed: Task
    successor: Task

    def is_outlived(self, now: dt.datetime) -> bool:
        if not self.successor.status.is_up:
            return False
        needed = dt.timedelta(seconds=LONGER * self.crashed.status.ran_s) + task_watch.STABLE
        return not unexpired_deadline(now, task_watch.running_since(self.successor), needed)


def unproven(
    service: Service, tasks: Sequence[Task], since: dt.datetime, now: dt.datetime
) -> Iterator[Succession]:
    """Yield the crashes of tasks that started after `since`, unless they have been outlived."""
    if not any(map(has_exited, tasks)):
        return
    for slot in TaskPlan(tasks).slots().values():
        ended = [task for task in slot.tasks if has_exited(task)]
        if not (ended and slot.active and task_watch.has_crashed(service, ended[-1])):
            continue
        crashed = ended[-1]
        if crashed.status.ran_s > (crashed.updated_at - since).total_seconds():
            continue
        succession = Succession(crashed, slot.active[-1])
        if not succession.is_outlived(now):
            yield succession


def is_paused_by_single_crashes(service: Service, tasks: Sequence[Task]) -> bool:
    """Say whether the update is paused by crashes that are each followed by a second attempt.

    `tasks` are those with the current spec.
    """
    status = service.update_status
    if status is None or (status.state, status.reason) != ("paused", Reason.TASK_FAILED):
        return False
    began = status.started_at or service.created_at
    new = [task for task in tasks if task.created_at >= began]
    if any(task.status.reason in START_FAILED or task.front_error for task in new):
        return False
    slots = [slot for slot in TaskPlan(new).slots().values() if any(map(has_exited, slot.tasks))]
    return bool(slots) and all(_is_second_attempt(slot.tasks) for slot in slots)


def _is_second_attempt(slot_tasks: Sequence[Task]) -> bool:
    *earlier, latest = slot_tasks
    if not earlier and latest.desired_state.to_run:  # the orchestrator has yet to see its end
        return latest.status.reason is Reason.CRASHED
    if latest.status.state > TaskState.RUNNING or not latest.desired_state.to_run:
        return False
    if latest.start_after and latest.start_after - latest.created_at > _DELAY_MAX:
        return False
    return [task.status.reason for task in earlier] == [Reason.CRASHED]
