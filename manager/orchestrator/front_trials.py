"""Keeps the old task of a slot while the new one is tried through its front. Does no I/O.

A front is a routed service that depends on the updated one, as nginx does on PHP-FPM. When the new
task runs, the old one goes on standby: it keeps running, but gets no new connections. From then on,
`manager/verdicts/front_checks.py` chooses which of the two is on standby, and ends the trial.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    node_is_down,
    should_run,
)
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View

FindNode = Callable[[str], Node | None]
HasFront = Callable[[View, Service], bool]


class Trial(NamedTuple):
    old: Task
    new: Task


def skip_trials(view: View, service: Service) -> bool:
    """Find no front. This is for dry runs, where nothing would end a trial."""
    return False


def is_on_trial(slot: Slot) -> bool:
    return len(slot.active) == 2 and any(task.is_standby for task in slot.active)


def is_held_back(view: View, service: Service) -> bool:
    """Whether a new task of `service` runs, but the visitors are back at the old one.

    Its front may then change, for which the new task may be waiting.
    """
    return any(
        task.is_standby
        and should_run(task)
        and not task.front_error
        and not is_task_outdated(service, task, view.get(Node, task.node_id))
        for task in view.find(Task, service_id=service.id)
    )


def is_working(task: Task, find_node: FindNode) -> bool:
    return task.status.is_up and not node_is_down(find_node(task.node_id))


def find_pair(service: Service, slot: Slot, find_node: FindNode) -> Trial | None:
    """Return the tasks of `slot`, if a working one with an earlier spec has a successor."""
    if len(slot.active) != 2:
        return None
    old, new = slot.active
    if not is_working(old, find_node) or is_task_outdated(service, new, find_node(new.node_id)):
        return None
    is_release = is_task_outdated(service, replace(old, leaving=False), find_node(old.node_id))
    return Trial(old, new) if is_release else None


def plan_trials(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Begin the trials that are due, and leave no task on standby outside of a trial."""
    slots = list(task_plan.slots().values())
    is_rejected = any(task.front_error for slot in slots for task in slot.active)
    for slot in slots:
        pair = find_pair(context.service, slot, context.node)
        if pair is None:
            _call_off(context, task_plan, slot)
        elif is_rejected:
            task_plan.set_desired_state(pair.new, TaskState.SHUTDOWN)
            _end_standby(task_plan, pair.old)
        elif pair.new.status.state is not TaskState.RUNNING:
            _end_standby(task_plan, pair.old)  # its last successor may have crashed
        elif pair.new.status.reason is Reason.LOCKED_OUT:
            _end_standby(task_plan, pair.old)  # the new task cannot serve until this one stops
        elif not is_on_trial(slot) and context.has_front(context.service):
            task_plan.put(replace(pair.old, is_standby=True))


def _call_off(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> None:
    kept = slot.active
    if is_on_trial(slot) and is_working(kept[0], context.node):
        # The spec has changed again. The next task is compared with the one that has proved itself.
        task_plan.set_desired_state(kept[1], TaskState.SHUTDOWN)
        kept = kept[:1]
    for task in kept:
        _end_standby(task_plan, task)


def _end_standby(task_plan: TaskPlan, task: Task) -> None:
    if task.is_standby:
        task_plan.put(replace(task, is_standby=False, front_error=""))
