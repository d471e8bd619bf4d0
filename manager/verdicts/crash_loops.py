"""Finds slots whose tasks keep crashing, although one may run now."""

import datetime as dt
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from common.model.service import Service
from common.model.task import Task, TaskState
from manager.orchestrator.reconcile_state import TaskPlan, has_exited
from manager.orchestrator.task_watch import has_crashed
from manager.specs import defaults

CRASHES = 3  # so many in a row, in one slot and within `WINDOW`, are a crash loop
WINDOW = dt.timedelta(hours=1)
_NEXT_START = dt.timedelta(minutes=1)  # a task may take so long to start, or to be found unhealthy


class CrashLoop(NamedTuple):
    tasks: Sequence[Task]  # the last one runs
    ends_at: dt.datetime  # when it has run twice as long as the others


def find(service: Service, tasks: Sequence[Task], now: dt.datetime) -> CrashLoop | None:
    if service.spec.mode.is_job or sum(map(has_exited, tasks)) < CRASHES:
        return None
    for slot in TaskPlan(tasks).slots().values():
        recent = slot.tasks[-CRASHES - 1 :]
        if len(recent) > CRASHES and _have_crashed(service, recent):
            # The first one may have run for weeks. A task's end is its successor's creation, which
            # is measured by the leader's clock.
            longest = max(after.created_at - _start(task) for task, after in pairwise(recent[1:]))
            if now < (ends_at := _start(recent[-1]) + 2 * longest):
                return CrashLoop(recent, ends_at)
    return None


def has_outlived_crashes(service: Service, tasks: Sequence[Task], at: dt.datetime) -> bool:
    """Say whether each slot's last task had, by `at`, run twice as long as its crashed ones."""
    for slot in TaskPlan(tasks).slots().values():
        recent = slot.tasks[-CRASHES:]
        lives = (
            after.created_at - _start(task)
            for task, after in pairwise(recent)
            if has_crashed(service, task)
        )
        longest = max(lives, default=dt.timedelta())
        last = recent[-1]
        had_crashed = has_crashed(service, last) and last.updated_at <= at
        has_run = last.status.is_up or last.status.ran_s > 0
        if had_crashed or not has_run or at <= _start(last) + 2 * longest:
            return False
    # Without the crashed tasks, which later ones push out of the history, nothing can be said.
    return any(has_crashed(service, task) and task.updated_at <= at for task in tasks)


def repeated_crash(service: Service, tasks: Sequence[Task], count: int) -> Task | None:
    """Return the last crash of a slot whose last `count` tasks have crashed, whatever runs now."""
    for slot in TaskPlan(tasks).slots().values():
        ended = [task for task in slot.tasks if task.status.state.has_ended][-count:]
        if len(ended) == count and all(has_crashed(service, task) for task in ended):
            return ended[-1]
    return None


def is_crashing(service: Service, tasks: Sequence[Task], now: dt.datetime) -> bool:
    """Say whether a slot has crashed twice in a row, and so lately that it may do so again."""
    crash = repeated_crash(service, tasks, 2)
    if crash is None:
        return False
    pause = defaults.restart_rules(crash.spec).delay + _NEXT_START
    return (now - crash.updated_at - pause).total_seconds() < 2 * crash.status.ran_s


def _have_crashed(service: Service, tasks: Sequence[Task]) -> bool:
    """Whether the last of `tasks` runs, and all others have crashed not long before."""
    *earlier, last = tasks
    return (
        last.status.state is last.desired_state is TaskState.RUNNING
        and all(has_crashed(service, task) and task.spec == last.spec for task in earlier)
        and last.created_at - tasks[1].created_at < WINDOW
    )


def _start(task: Task) -> dt.datetime:
    return task.start_after or task.created_at
