"""Says whether a slot serves, will serve without help, or neither. Does no I/O."""

import enum
from collections.abc import Iterator

from common.model.task import Task, TaskState
from common.reason_codes import START_FAILED, Reason
from manager.orchestrator import node_waits, restart, tight_updates
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    eviction_time,
    has_exited,
    is_crash_loop,
    is_on_down_node,
)
from manager.queries.group_majority import is_serving


class Presence(enum.IntEnum):
    ABSENT = enum.auto()  # it has no node, is unhealthy or in a crash loop, or has given up
    COMING = enum.auto()  # it starts or restarts, or its node is silent or within its loss grace
    SERVING = enum.auto()


def presence(context: ServiceContext, slot: Slot) -> Presence:
    if serves(context, slot):
        return Presence.SERVING
    return Presence.COMING if awaited_task(context, slot) else Presence.ABSENT


def serves(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` is known to answer requests now."""
    if slot.key in context.lingering:
        return True
    silent = context.silent_nodes
    return any(task.node_id not in silent() for task in last_known_to_serve(context, slot))


def last_known_to_serve(context: ServiceContext, slot: Slot) -> Iterator[Task]:
    """Yield the tasks of `slot` that serve as far as their nodes have told, silent ones too."""
    for task in slot.active:
        is_up = is_serving(task, context.node(task.node_id))
        if is_up and not is_crash_loop(slot, task, context.now):
            yield task


def awaited_task(context: ServiceContext, slot: Slot, beside: int = 1) -> Task | None:
    """Return the task that `slot`, which does not serve, is waiting for; None if it is absent.

    A long wait counts only if the task then fits next to `beside` other replicas.
    """
    if lost := node_waits.long_awaited_task(context, slot):
        return lost if lost.slot and context.capacity(lost.slot) > beside else None
    coming = next((task for task in slot.active if _is_coming(context, slot, task)), None)
    return coming and (node_waits.find_lost_task(context, slot) or coming)


def _is_coming(context: ServiceContext, slot: Slot, task: Task) -> bool:
    status, node = task.status, context.node(task.node_id)
    if is_crash_loop(slot, task, context.now):
        return False
    if status.state.has_ended:
        return not has_exited(task) or restart.may_restart(context, slot, task, context.now)
    if is_on_down_node(context, task):
        # No other node takes over for a global service, nor for a node that others still reach.
        may_stay = node is not None and node.status.reached_by and not eviction_time(context, node)
        return bool(task.slot) and not may_stay
    if status.state is TaskState.RUNNING:
        # One that seems to serve is on a silent node.
        return node_waits.is_restarting(task) or is_serving(task, node)
    is_late = (task.start_after or task.created_at) + restart.progress_limit(task) <= context.now
    if is_late or status.reason in START_FAILED:
        return False
    if status.reason is Reason.PREDECESSOR_STOPPING:
        return True
    return context.can_start(task) or tight_updates.gets_room_of_predecessor(context, slot, task)
