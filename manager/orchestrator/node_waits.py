"""Finds the tasks that wait for a node that is down. Does no I/O.

A loss grace may last for hours. So it holds up only its own replica: an update leaves that one out,
as it does with a global service on a node that is down, and begins again when the node returns.
"""

import datetime as dt

from common.model.extension_labels import LOSS_GRACE
from common.model.task import Task, TaskState
from common.reason_codes import Cause, Reason
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    eviction_time,
    is_on_down_node,
    presumed_stop_time,
)
from manager.queries.nodes import hostname_or_id


def is_restarting(task: Task) -> bool:
    """Whether the node of `task` starts it again, as after a reboot, and knows of no obstacle."""
    return task.status.reason is Reason.RESTARTING and not task.status.err


def find_lost_task(context: ServiceContext, slot: Slot) -> Task | None:
    """Return a task of `slot` that may still run on a node that is down."""
    return next((task for task in slot.tasks if presumed_stop_time(context, slot, task)), None)


def waits_out_loss_grace(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` may wait for so long that the update has to go on with the others."""
    return LOSS_GRACE in context.service.spec.labels and any(
        (until := presumed_stop_time(context, slot, task)) and is_long_wait(context, task, until)
        for task in slot.tasks
    )


def long_awaited_task(context: ServiceContext, slot: Slot) -> Task | None:
    """Return a task on a down node for which `slot` stays empty during a long loss grace."""
    for task in slot.tasks:
        until = presumed_stop_time(context, slot, task)
        if not until and slot.active == [task] and is_on_down_node(context, task):
            until = eviction_time(context, context.node(task.node_id))
        if until and is_long_wait(context, task, until):
            return task
    return None


def is_stranded(context: ServiceContext, task: Task) -> bool:
    """Whether `task` is not running yet, and a long loss grace keeps it on a node that is down."""
    if LOSS_GRACE not in context.service.spec.labels or task.status.state >= TaskState.RUNNING:
        return False
    until = eviction_time(context, context.node(task.node_id))
    return bool(until and is_on_down_node(context, task) and is_long_wait(context, task, until))


def is_long_wait(context: ServiceContext, task: Task, until: dt.datetime) -> bool:
    """Whether `until` is the end of a loss grace that is longer than the usual one."""
    node = context.node(task.node_id)
    if node is None or until != eviction_time(context, node):
        return False
    return node.status.awaited_until is None or until > node.status.awaited_until


def loss_grace_remedy(name: str) -> str:
    return f"to replace it before its loss grace ends, run: shoal node drain {name}"


def down_node_cause(context: ServiceContext, task: Task) -> Cause:
    """Say that an update waits for the node of `task`, and how to go on at once."""
    name = node_name(context, task.node_id)
    text = f"waits for replica {task.slot or name}, whose node {name} is down"
    if LOSS_GRACE in context.service.spec.labels:
        text += f"; {loss_grace_remedy(name)}"
    return Cause(Reason.NODE_DOWN, text)


def node_name(context: ServiceContext, node_id: str) -> str:
    node = context.node(node_id)
    return node_id if node is None else hostname_or_id(node)
