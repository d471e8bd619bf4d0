"""Lets a task go on serving while a node's fault would prolong the gap after its stop. Does no I/O.

A task gets no more requests once it should stop, and that cannot be taken back. Its successor then
depends on its own node, on the old task's node, and on each node that has to confirm that it sends
no more requests (`manager/dispatcher/delayed_stops.py`). So an update or a drain waits before the
stop, rather than after it.
"""

import datetime as dt

from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability
from common.model.task import Task, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    eviction_time,
    is_on_down_node,
    node_is_down,
    presumed_stop_time,
)
from manager.queries.nodes import hostname_or_id, unmet_constraints

# Heartbeats are not stored, so no event says that a silent node is back.
_RECHECK = dt.timedelta(seconds=0.25)


def update_obstacle(
    context: ServiceContext, task_plan: TaskPlan, slot: Slot, *, keeps_a_replica: bool
) -> Cause:
    """Return why an update must not stop the old task of `slot` first, or NO_CAUSE.

    With `keeps_a_replica`, the last one that serves waits for those whose nodes are down.
    """
    for task in slot.tasks:
        if until := presumed_stop_time(context, slot, task):
            task_plan.schedule_wakeup(until)
            return down_node_cause(context, task)
    if not any(_is_running(context, task) for task in slot.active):
        return NO_CAUSE
    for successor in slot.active:
        if is_on_down_node(context, successor):
            return down_node_cause(context, successor)
    silent = [node_id for node_id in context.silent_nodes() if _is_involved(context, slot, node_id)]
    if not (silent or keeps_a_replica) or _has_other_replica(context, task_plan, slot):
        return NO_CAUSE
    if keeps_a_replica and (lost := _lost_replica(context, task_plan)):
        return down_node_cause(context, lost)
    return _silent_node_cause(context, task_plan, silent[0]) if silent else NO_CAUSE


def holds_up_drain(context: ServiceContext, task_plan: TaskPlan, task: Task) -> bool:
    """Whether the last replica has to stay on its drained node."""
    slot = task_plan.slots()[task.slot]
    needs_silent_node = any(
        _is_involved(context, slot, node_id) or _may_get_successor(context, node_id)
        for node_id in context.silent_nodes()
    )
    if not (needs_silent_node or presumed_stop_time(context, slot, task)):
        return False
    task_plan.schedule_wakeup(context.now + _RECHECK)
    return True


def find_lost_task(context: ServiceContext, slot: Slot) -> Task | None:
    """Return a task of `slot` that may still run on a node that is down."""
    return next((task for task in slot.tasks if presumed_stop_time(context, slot, task)), None)


def waits_out_loss_grace(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` may wait for so long that the update has to go on with the others."""
    return LOSS_GRACE in context.service.spec.labels and find_lost_task(context, slot) is not None


def _has_other_replica(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> bool:
    """Whether another slot is known to serve. Only large services have partial plans."""
    # An update stops the first slots first, so the search is short from the end.
    return task_plan.is_partial or any(
        _is_running(context, task) and task.node_id not in context.silent_nodes()
        for other in reversed(task_plan.slots().values())
        if other.key != slot.key
        for task in other.active
    )


def down_node_cause(context: ServiceContext, task: Task) -> Cause:
    """Say that an update waits for the node of `task`, and how to go on at once."""
    name = _name(context, task.node_id)
    text = f"waits for replica {task.slot or name}, whose node {name} is down"
    if LOSS_GRACE in context.service.spec.labels:
        text += f"; to replace it before its loss grace ends, run: shoal node drain {name}"
    return Cause(Reason.NODE_DOWN, text)


def _silent_node_cause(context: ServiceContext, task_plan: TaskPlan, node_id: str) -> Cause:
    task_plan.schedule_wakeup(context.now + _RECHECK)
    name = _name(context, node_id)
    text = f"waits until node {name} answers or is marked down; the old task keeps running"
    return Cause(Reason.NODE_SILENT, text)


def _lost_replica(context: ServiceContext, task_plan: TaskPlan) -> Task | None:
    """Return a task that will get a successor when its loss grace ends."""
    for slot in task_plan.slots().values():
        if len(slot.active) == 1 and eviction_time(context, context.node(slot.active[0].node_id)):
            return slot.active[0]
        if lost := find_lost_task(context, slot):
            return lost
    return None


def _is_involved(context: ServiceContext, slot: Slot, node_id: str) -> bool:
    """Whether the silent node has a task of `slot`, or may send requests to one."""
    networks = context.silent_nodes()[node_id]
    return any(
        task.node_id == node_id
        or any(port.publish_mode != "host" for port in task.ports)
        or any(attachment.network_id in networks for attachment in task.networks_attachments)
        for task in slot.active
    )


def _may_get_successor(context: ServiceContext, node_id: str) -> bool:
    node = context.node(node_id)
    if node is None or node.spec.availability is not Availability.ACTIVE:
        return False
    return not unmet_constraints(node, context.service.spec.task_template)


def _is_running(context: ServiceContext, task: Task) -> bool:
    return task.status.state is TaskState.RUNNING and not node_is_down(context.node(task.node_id))


def _name(context: ServiceContext, node_id: str) -> str:
    node = context.node(node_id)
    return node_id if node is None else hostname_or_id(node)
