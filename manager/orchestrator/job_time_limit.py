"""Ends the runs of a job that take longer than its label `shoal.time_limit` allows.

A task is first told to stop, and gets the reason as its error. It becomes FAILED only when it has
stopped, because a task that has ended no longer holds back the next run, nor its volumes.
"""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from common.model import extension_labels
from common.model.base import Version
from common.model.task import Task, TaskState
from common.reason_codes import RUN_STOPPED, Cause, Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    TaskPlan,
    has_completed,
    is_unassigned,
    should_run,
)
from manager.specs import extensions

_REASON = "the run has reached its time limit of "
_INTERRUPTED = "the run was stopped for "


def was_aborted(task: Task) -> bool:
    """Whether `task` was stopped by the time limit of its run, or by `interrupt_tasks`."""
    return not should_run(task) and task.status.reason in RUN_STOPPED


def is_interrupted(task: Task) -> bool:
    return was_aborted(task) and task.status.reason is Reason.INTERRUPTED


def interrupt_tasks(tasks: Iterable[Task], cause: str) -> list[Task]:
    """Return the unfinished ones of a job's `tasks`, changed so that their runs end as failed."""
    unfinished = (task for task in tasks if should_run(task) and not task.status.state.has_ended)
    stopped = (_stopped(t, Cause(Reason.INTERRUPTED, _INTERRUPTED + cause)) for t in unfinished)
    # The scheduler would end a task without a node with its own reason, and the run would go on.
    return [
        replace(t, status=replace(t.status, state=TaskState.FAILED)) if is_unassigned(t) else t
        for t in stopped
    ]


def job_deadline(context: ServiceContext, earlier: Iterable[Task] = ()) -> dt.datetime | None:
    """Return when the current run has to end, or the run of the tasks `earlier`. None: no limit."""
    limit = extensions.parse_stored(context.service.spec).time_limit
    status = context.service.job_status
    if not limit or status is None or status.last_execution is None:
        return None
    return min((task.created_at for task in earlier), default=status.last_execution) + limit


def enforce(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan the end of the runs whose time is over, and request a pass for the others."""
    runs: dict[Version | None, list[Task]] = {}
    for task in task_plan.tasks():
        runs.setdefault(task.job_iteration, []).append(task)
    status = context.service.job_status
    for run, tasks in runs.items():
        unfinished = [task for task in tasks if should_run(task) and not has_completed(task)]
        is_current = status is not None and run == status.job_iteration
        end = job_deadline(context, () if is_current else tasks) if unfinished else None
        if stopped := [task.status for task in tasks if was_aborted(task)]:
            # The limit may have been raised since, but a part of the run is lost.
            _stop(task_plan, unfinished, Cause(stopped[0].reason, stopped[0].err.partition(";")[0]))
        elif end is not None and end <= context.now:
            limit = context.service.spec.labels[extension_labels.TIME_LIMIT].strip()
            _stop(task_plan, unfinished, Cause(Reason.TIME_LIMIT, _REASON + limit))
        elif end is not None:
            task_plan.schedule_wakeup(end)
    for task in filter(was_aborted, task_plan.tasks()):
        if task.status.state is TaskState.SHUTDOWN or is_unassigned(task):
            failed = replace(task.status, state=TaskState.FAILED, timestamp=context.now)
            task_plan.put(replace(task, status=failed))


def _stop(task_plan: TaskPlan, tasks: Iterable[Task], cause: Cause) -> None:
    for task in tasks:
        task_plan.put(_stopped(task, cause))


def _stopped(task: Task, cause: Cause) -> Task:
    status = task.status
    if not status.state.has_ended:
        text = f"{cause.text}; {status.err}" if status.err else cause.text
        status = status.with_cause(Cause(cause.reason, text))
    return replace(task, desired_state=TaskState.SHUTDOWN, status=status, waits_for="")
