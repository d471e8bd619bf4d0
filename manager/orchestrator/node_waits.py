"""Lets a task go on serving while a node's fault would prolong the gap after its stop. Does no I/O.

A task gets no more requests once it should stop, and that cannot be taken back. Its successor then
depends on its own node, on the old task's node, and on each node that has to confirm that it sends
no more requests (`manager/dispatcher/delayed_stops.py`). So an update or a drain waits before the
stop, rather than after it.

A loss grace may last for hours. So it holds up only its own replica: an update leaves that one out,
as it does with a global service on a node that is down, and begins again when the node returns.
"""

import datetime as dt
import functools

from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability
from common.model.task import Task, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.orchestrator import group_turns
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    eviction_time,
    is_on_down_node,
    node_is_down,
    presumed_stop_time,
)
from manager.queries.nodes import hostname_or_id, unmet_constraints

# Heartbeats are not stored, so no event says that a silent node is back.
_RECHECK = dt.timedelta(seconds=0.25)


class StopGuard:
    """Holds back a stop-first update while a node is unavailable. Valid for one reconcile pass.

    With `is_rolling`, the last replica that serves waits for those whose nodes are down, or are
    starting them again.
    """

    def __init__(
        self, context: ServiceContext, task_plan: TaskPlan, *, is_rolling: bool, is_rollback: bool
    ) -> None:
        self._context = context
        self._task_plan = task_plan
        self._is_rolling = is_rolling
        self._is_rollback = is_rollback

    def obstacle(self, slot: Slot) -> Cause:
        """Return why the old task of `slot` has to stay, or NO_CAUSE."""
        context = self._context
        for task in slot.tasks:
            until = presumed_stop_time(context, slot, task)
            # A successor that fits nowhere is no second writer, and its error tells the user more.
            if until and (not _is_long_wait(context, task, until) or context.capacity(task.slot)):
                self._task_plan.schedule_wakeup(until)
                return down_node_cause(context, task)
        if not any(_is_running(context, task) for task in slot.active):
            return NO_CAUSE
        for successor in slot.active:
            if is_on_down_node(context, successor):
                return down_node_cause(context, successor)
        for member in filter(is_restarting, slot.active):
            # Wait for the group to regain its quorum, or all members would be updated at once.
            if group_turns.is_urgent(context, self._task_plan, slot):
                return _restart_cause(context, self._task_plan, member)
        silent = [id for id in context.silent_nodes() if _is_involved(context, slot, id)]
        if not (silent or self._is_rolling) or self._has_other_replica(slot):
            return NO_CAUSE
        if self._is_rolling and any(map(_works, slot.active)):
            if lost := self._awaited_replica:
                return down_node_cause(context, lost)
            if restarting := self._restarting_replica:
                return _restart_cause(context, self._task_plan, restarting)
        return _silent_node_cause(context, self._task_plan, silent[0]) if silent else NO_CAUSE

    def _has_other_replica(self, slot: Slot) -> bool:
        """Whether another slot is known to serve. Only large services have partial plans."""
        if self._task_plan.is_partial:
            return True
        context, slots, keys = self._context, self._task_plan.slots(), self._may_serve
        for index in reversed(range(len(keys))):
            if keys[index] == slot.key:
                continue
            if any(_is_known_to_serve(context, task) for task in slots[keys[index]].active):
                return True
            del keys[index]  # no task begins to serve within a pass
        return False

    @functools.cached_property
    def _may_serve(self) -> list[SlotKey]:
        return list(self._task_plan.slots())

    @functools.cached_property
    def _awaited_replica(self) -> Task | None:
        """Return a lost task whose successor could serve while the last replica is replaced."""
        context = self._context
        for slot in self._task_plan.slots().values():
            for task in slot.tasks:
                until = presumed_stop_time(context, slot, task)
                if not until and len(slot.active) == 1 and slot.active[0] is task:
                    until = eviction_time(context, context.node(task.node_id))
                if until and not _is_long_wait(context, task, until):
                    return task
                # The last replica of a release that is being rolled back may be broken.
                if until and not self._is_rollback and context.capacity(task.slot) > 1:
                    return task
        return None

    @functools.cached_property
    def _restarting_replica(self) -> Task | None:
        tasks = (task for slot in self._task_plan.slots().values() for task in slot.active)
        restarting = (task for task in tasks if is_restarting(task))
        return next((task for task in restarting if _is_running(self._context, task)), None)


def is_restarting(task: Task) -> bool:
    """Whether the node of `task` starts it again, as after a reboot, and knows of no obstacle."""
    return task.status.reason is Reason.RESTARTING and not task.status.err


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
    return LOSS_GRACE in context.service.spec.labels and any(
        (until := presumed_stop_time(context, slot, task)) and _is_long_wait(context, task, until)
        for task in slot.tasks
    )


def is_stranded(context: ServiceContext, task: Task) -> bool:
    """Whether `task` is not running yet, and a long loss grace keeps it on a node that is down."""
    if LOSS_GRACE not in context.service.spec.labels or task.status.state >= TaskState.RUNNING:
        return False
    until = eviction_time(context, context.node(task.node_id))
    return bool(until and is_on_down_node(context, task) and _is_long_wait(context, task, until))


def _is_long_wait(context: ServiceContext, task: Task, until: dt.datetime) -> bool:
    """Whether `until` is the end of a loss grace that is longer than the usual one."""
    node = context.node(task.node_id)
    if node is None or until != eviction_time(context, node):
        return False
    return node.status.awaited_until is None or until > node.status.awaited_until


def loss_grace_remedy(node_name: str) -> str:
    return f"to replace it before its loss grace ends, run: shoal node drain {node_name}"


def down_node_cause(context: ServiceContext, task: Task) -> Cause:
    """Say that an update waits for the node of `task`, and how to go on at once."""
    name = _name(context, task.node_id)
    text = f"waits for replica {task.slot or name}, whose node {name} is down"
    if LOSS_GRACE in context.service.spec.labels:
        text += f"; {loss_grace_remedy(name)}"
    return Cause(Reason.NODE_DOWN, text)


def _silent_node_cause(context: ServiceContext, task_plan: TaskPlan, node_id: str) -> Cause:
    task_plan.schedule_wakeup(context.now + _RECHECK)
    name = _name(context, node_id)
    text = f"waits until node {name} answers or is marked down; the old task keeps running"
    return Cause(Reason.NODE_SILENT, text)


def _restart_cause(context: ServiceContext, task_plan: TaskPlan, task: Task) -> Cause:
    task_plan.schedule_wakeup(context.now + _RECHECK)
    name = _name(context, task.node_id)
    text = f"waits for replica {task.slot or name}, which node {name} is starting again"
    return Cause(Reason.NODE_DOWN, text)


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


def _is_known_to_serve(context: ServiceContext, task: Task) -> bool:
    is_heard = task.node_id not in context.silent_nodes()
    return is_heard and task.status.is_up and _is_running(context, task)


def _works(task: Task) -> bool:
    return task.status.is_up and task.status.reason is not Reason.FAILING_CHECK


def _name(context: ServiceContext, node_id: str) -> str:
    node = context.node(node_id)
    return node_id if node is None else hostname_or_id(node)
