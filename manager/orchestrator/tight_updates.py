"""Lets an old task stop first if a start-first update has no room for two copies.

The scheduler reports NO_ROOM_FOR_TWO. If that lasts, the new task is marked, so that a new leader
knows what has happened, and continues as in a stop-first update: its node prepares it, the old task
stops, and it starts. The user has counted on the old task if the new one fails, so the update then
goes back.

A release that has grown is killed beside the old task. That is no failure yet: its successor asks
for the room that it would have alone (`room_need.py`), and so goes to another node or stops first.
"""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.task import Task, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    has_exited,
    has_stopped,
    is_unassigned,
    should_run,
    unexpired_deadline,
)
from manager.scheduler.room_need import was_killed_by_full_node
from manager.specs import defaults
from manager.specs.outdated_tasks import is_task_outdated

STOPS_FIRST = "no room for two copies, so the old task stops first"
STOPPED_FIRST = "there was no room for two copies, so the old task had stopped first"
KEPT_OUT = "there was no room for two copies, so the old task could not start"
KILLED_BESIDE = "the new task ran out of memory beside the old one, which still runs"
STOP_FIRST_SETTING = "deploy.update_config: {order: stop-first, failure_action: rollback}"
# If a new task has no node after this time, the update's status is given the reason.
REASON_AFTER = dt.timedelta(seconds=1)
# Memory has to be short for so long before an old task stops: spikes pass, and reports are late.
SHORT_FOR = dt.timedelta(seconds=10)


def let_one_stop_first(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Mark a new task that has no room beside the old one, unless another slot is changing.

    That slot may give room back, and two slots should not be out of service together.
    """
    tasks = task_plan.tasks()
    task = next(filter(_lacks_room, tasks), None)
    if task is None:
        return
    if deadline := unexpired_deadline(context.now, task.status.timestamp, SHORT_FOR):
        task_plan.schedule_wakeup(deadline)
    elif not any(
        _is_changing(context, slot, other)
        for slot in task_plan.slots().values()
        for other in slot.tasks
    ):
        # A restart delay would only prolong the gap.
        marked = replace(task, desired_state=TaskState.READY, stops_first=True, start_after=None)
        task_plan.put(marked)


def placement_wait(context: ServiceContext, task_plan: TaskPlan, busy: Iterable[Slot]) -> Cause:
    """Return why a new task of the update has no node, if that is known.

    If the scheduler may still be searching for a node, another pass is requested.
    """
    unplaced = filter(should_run, task_plan.tasks()) if context.is_unplaced else ()
    if any(not task.status.err for task in unplaced):  # once one has a node, others are skipped
        task_plan.schedule_wakeup(context.now + REASON_AFTER)
    for slot in busy:
        for task in slot.active:
            if not is_unassigned(task) or _is_old(context, task):
                continue
            if task.status.err and not gets_room_of_predecessor(context, slot, task):
                text = f"waits for task {context.service.spec.name}.{slot.key}: {task.status.err}"
                return Cause(Reason.TASK_UNPLACED, text)
            task_plan.schedule_wakeup(context.now + REASON_AFTER)
    return NO_CAUSE


def gets_room_of_predecessor(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether `task` lacks room that an old task is giving up, as in any stop-first update."""
    return task.status.reason is Reason.NO_ROOM and any(
        not has_stopped(context, slot, old)
        or unexpired_deadline(context.now, old.updated_at, REASON_AFTER)
        for old in slot.tasks
        if old.node_id and not should_run(old)
    )


def gets_second_try(context: ServiceContext, slot: Slot, task: Task, since: dt.datetime) -> bool:
    """Whether `task` is the first of an update to end, and only lacked memory beside an old one."""
    if not was_killed_by_full_node(task) or defaults.restart_rules(task.spec).condition == "none":
        return False
    earlier = slot.tasks[: slot.tasks.index(task)]
    if any(has_exited(other) and other.created_at >= since for other in earlier):
        return False
    return any(_is_old(context, old) and _ran_at_end_of(old, task) for old in earlier)


def lacks_spare_node(context: ServiceContext, task: Task) -> bool:
    """Whether start-first may have no room for `task` only because a node is away."""
    return bool(context.lacks_node and task.slot and is_unassigned(task))


def displacement(context: ServiceContext, slots: Iterable[Slot]) -> str:
    """Say how a task with the current spec has taken the room of an old one, or return ""."""
    for slot in slots:
        old = [task for task in slot.active if _is_old(context, task)]
        if not old and any(task.stops_first and not _is_old(context, task) for task in slot.tasks):
            return STOPPED_FIRST
        has_room = any(task.status.state.has_node for task in slot.active if task not in old)
        if has_room and any(task.status.reason is Reason.NO_ROOM for task in old):
            return KEPT_OUT
    return ""


def running_predecessor(killed: Task, tasks: Iterable[Task]) -> Task | None:
    """Return the old task among `tasks` beside which `killed` has run out of memory, if any."""
    if killed.status.reason is not Reason.OUT_OF_MEMORY or killed.job_iteration is not None:
        return None
    for task in tasks:
        is_beside = (task.slot, task.node_id) == (killed.slot, killed.node_id)
        is_serving = should_run(task) and task.status.state is TaskState.RUNNING
        if is_beside and is_serving and task.created_at <= killed.created_at:
            return task
    return None


def is_crowded_out(task: Task, tasks: Iterable[Task]) -> bool:
    """Whether `task` has been killed beside its predecessor, and no limit of its own did that."""
    return was_killed_by_full_node(task) and running_predecessor(task, tasks) is not None


def _ran_at_end_of(old: Task, task: Task) -> bool:
    """Whether `old` ran on the node of `task` when that ended, even if it was being stopped."""
    status = old.status
    has_ended_later = status.state.has_ended and status.timestamp >= task.status.timestamp
    return old.node_id == task.node_id and (status.state is TaskState.RUNNING or has_ended_later)


def _lacks_room(task: Task) -> bool:
    return (
        is_unassigned(task)
        and should_run(task)
        and not task.stops_first
        and task.status.reason is Reason.NO_ROOM_FOR_TWO
    )


def _is_changing(context: ServiceContext, slot: Slot, task: Task) -> bool:
    if not should_run(task):
        return not has_stopped(context, slot, task)
    if task.is_standby:
        return True
    is_on_its_way = task.stops_first or not is_unassigned(task)
    return is_on_its_way and task.status.state < TaskState.RUNNING and not _is_old(context, task)


def _is_old(context: ServiceContext, task: Task) -> bool:
    return is_task_outdated(context.service, task, context.node(task.node_id))
