"""Lets an old task stop first if a start-first update has no room for two copies.

The scheduler reports NO_ROOM_FOR_TWO. The new task is then marked, so that a new leader knows what
has happened, and continues as in a stop-first update: its node prepares it, the old task stops, and
it starts. The user has counted on the old task if the new one fails, so the update then goes back.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_stopped,
    is_unassigned,
    should_run,
)
from manager.specs.outdated_tasks import is_task_outdated

STOPS_FIRST = "no room for two copies, so the old task stops first"
STOPPED_FIRST = "there was no room for two copies, so the old task had stopped first"


def let_one_stop_first(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Mark a new task that has no room beside the old one, unless another slot is changing.

    That slot may give room back, and two slots should not be out of service together.
    """
    tasks = task_plan.tasks()
    task = next(filter(_lacks_room, tasks), None)
    if task is None:
        return
    if not any(_is_changing(context, other) for other in tasks):
        task_plan.put(replace(task, desired_state=TaskState.READY, stops_first=True))


def has_stopped_old_task(context: ServiceContext, slots: Mapping[SlotKey, Slot]) -> bool:
    """Whether an old task has had to stop for a task with the current spec."""
    return any(
        any(task.stops_first and not _is_old(context, task) for task in slot.tasks)
        and not any(_is_old(context, task) for task in slot.active)
        for slot in slots.values()
    )


def _lacks_room(task: Task) -> bool:
    return (
        is_unassigned(task)
        and should_run(task)
        and not task.stops_first
        and task.status.reason is Reason.NO_ROOM_FOR_TWO
    )


def _is_changing(context: ServiceContext, task: Task) -> bool:
    if not should_run(task):
        return not has_stopped(task, context.node(task.node_id))
    is_on_its_way = task.stops_first or not is_unassigned(task)
    return is_on_its_way and task.status.state < TaskState.RUNNING and not _is_old(context, task)


def _is_old(context: ServiceContext, task: Task) -> bool:
    return is_task_outdated(context.service, task, context.node(task.node_id))
