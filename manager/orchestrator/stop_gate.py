"""Decides whether a planned stop may begin now. Does no I/O.

A task gets no more requests once it should stop, and that cannot be taken back. So updates, drains,
moves and scalings wait before the stop, rather than after it. They all keep these invariants:

1. None takes the last serving slot while another one is coming (`presence.py`). A group also keeps
   its majority (`group_turns.py`).
2. Where there is a choice, slots that do not serve go first. The callers sort them.
3. No gap of the service begins whose end depends on a silent node. A successor depends on its own
   node, on that of the old task, and on each node that has to confirm that it sends no more
   requests (`manager/dispatcher/delayed_stops.py`).
4. Each wait names the slot or node that ends it. So if no slot is coming and all nodes answer,
   every operation proceeds.

Forced stops do not ask: those for a lost node, a removal, `stack stop`, or work on a volume.
A unit test tries all states of two and three slots, and lists the exceptions.
"""

import datetime as dt
import enum
import functools

from common.model.node import Availability
from common.model.task import Task
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.orchestrator import group_turns, node_waits, restart, update
from manager.orchestrator.presence import awaited_task, last_known_to_serve, serves
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_running_task,
    is_on_down_node,
    presumed_stop_time,
)
from manager.queries.nodes import may_send_requests, unmet_constraints
from manager.specs import defaults

# No event says that a silent node is back, or that a task has found no node.
_RECHECK = dt.timedelta(seconds=0.25)
_UNSEEN_SLOTS = Cause(text="waits for a pass over all slots")  # which follows at once


class Motive(enum.Enum):
    UPDATE = enum.auto()  # also a rollback or a rebalancing
    MOVE = enum.auto()  # the task has to leave its node, and its successor starts after its end
    REMOVE = enum.auto()  # no successor follows


class StopGate:
    """The gate for the stops of one service that have the same motive. Valid for one pass."""

    def __init__(self, context: ServiceContext, task_plan: TaskPlan, motive: Motive) -> None:
        self._context = context
        self._task_plan = task_plan
        self._motive = motive
        self._is_rollback = motive is Motive.UPDATE and update.is_rollback(context.service)
        self._stopping: set[SlotKey] = set()

    def obstacle(self, slot: Slot) -> Cause:
        """Return why the old task of `slot` has to stay, or NO_CAUSE."""
        if self._motive is Motive.UPDATE and (cause := self._successor_obstacle(slot)):
            return cause
        if self.has_other_replica(slot):
            return NO_CAUSE
        if self._task_plan.is_partial:
            cause = _UNSEEN_SLOTS
        else:
            cause = self._awaited_replica(slot) or self._awaited_node(slot)
        if cause:
            self._task_plan.schedule_wakeup(self._context.now + _RECHECK)
            self._task_plan.needs_full_pass = True  # any slot may end the wait
        return cause

    def record_stop(self, slot: Slot) -> None:
        """Count `slot` as stopped, although the plan may not show that yet."""
        self._stopping.add(slot.key)

    def has_other_replica(self, slot: Slot) -> bool:
        """Whether another slot serves."""
        if self._serves_elsewhere:
            return True
        slots, keys = self._task_plan.slots(), self._may_serve
        for index in reversed(range(len(keys))):
            key = keys[index]
            if key == slot.key:
                continue
            if key not in self._stopping and serves(self._context, slots[key]):
                return True
            del keys[index]  # no task begins to serve within a pass
        return False

    @functools.cached_property
    def _serves_elsewhere(self) -> bool:
        return any(serves(self._context, slot) for slot in self._task_plan.slots_elsewhere())

    @functools.cached_property
    def _may_serve(self) -> list[SlotKey]:
        return list(self._task_plan.slots())

    def _successor_obstacle(self, slot: Slot) -> Cause:
        """Return why the new task of `slot` could not take over, however many others serve."""
        context = self._context
        for task in slot.tasks:
            until = presumed_stop_time(context, slot, task)
            if until is None:
                continue
            # A successor that fits nowhere is no second writer, and its error tells the user more.
            if not node_waits.is_long_wait(context, task, until) or context.capacity(task.slot):
                self._task_plan.schedule_wakeup(until)
                return node_waits.down_node_cause(context, task)
        if not has_running_task(context, slot):
            return NO_CAUSE
        for task in slot.active:
            if is_on_down_node(context, task):
                return node_waits.down_node_cause(context, task)
        for member in filter(node_waits.is_restarting, slot.active):
            # Wait for the group to regain its quorum, or all members would be updated at once.
            if group_turns.is_urgent(context, self._task_plan, slot):
                self._task_plan.schedule_wakeup(context.now + _RECHECK)
                return _cause(context, member)
        return NO_CAUSE

    def _awaited_replica(self, last: Slot) -> Cause:
        """Return the wait for a slot that is coming, if `last` serves, or may do so."""
        context = self._context
        # After an election, all nodes are silent. Other motives wait for the node of `last` itself.
        may_serve = self._motive is Motive.REMOVE and any(last_known_to_serve(context, last))
        if not (may_serve or serves(context, last)) or self._replaces_all_at_once():
            return NO_CAUSE
        for key, slot in self._task_plan.slots().items():
            if key == last.key or (key in self._stopping and self._motive is Motive.REMOVE):
                continue
            if key in self._stopping or self._is_refilled(slot):
                return _start_cause(context, slot.latest_task)
            task = awaited_task(context, slot, beside=0 if self._has_surplus else 1)
            if task is not None and not (self._is_rollback and _may_take_long(context, slot)):
                return _cause(context, task)
        return NO_CAUSE

    def _is_refilled(self, slot: Slot) -> bool:
        """Whether another loop has emptied `slot`, so that this pass gives it a task."""
        if not restart.has_lost_its_task(self._context, slot):
            return False
        return self._count_taken_slots() < defaults.replicas(self._context.service.spec)

    @functools.cached_property
    def _has_surplus(self) -> bool:
        """Whether a scaling down is unfinished, so that the last serving slot will go anyway."""
        return self._count_taken_slots() > defaults.replicas(self._context.service.spec)

    def _count_taken_slots(self) -> int:
        slots = self._task_plan.slots().values()
        return sum(restart.is_taken(self._context, slot) for slot in slots)

    def _replaces_all_at_once(self) -> bool:
        if self._motive is not Motive.UPDATE:
            return False
        service = self._context.service
        # Global services have more slots than replicas, and so have those whose scaling waits.
        filled = sum(bool(slot.active) for slot in self._task_plan.slots().values())
        return not 0 < update.parallelism(service) < max(filled, defaults.replicas(service.spec))

    def _awaited_node(self, slot: Slot) -> Cause:
        """Return the wait for a node on which the successor of `slot` would depend."""
        context = self._context
        if self._motive is Motive.REMOVE:
            return NO_CAUSE
        if self._motive is Motive.MOVE and (lost := node_waits.find_lost_task(context, slot)):
            return node_waits.down_node_cause(context, lost)
        if not has_running_task(context, slot):
            return NO_CAUSE
        awaited = next((id for id in context.silent_nodes() if self._depends_on(slot, id)), None)
        return _silent_node_cause(context, awaited) if awaited else NO_CAUSE

    def _depends_on(self, slot: Slot, node_id: str) -> bool:
        context = self._context
        if any(task.node_id == node_id for task in slot.active):
            return True
        if self._is_rollback:
            return False  # its old task is probably broken, so a bystander is no reason to keep it
        if self._motive is Motive.MOVE and _may_get_successor(context, node_id):
            return True
        networks = context.silent_nodes()[node_id]
        return any(may_send_requests(networks, task) for task in slot.active)


def _may_take_long(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` is coming only after a node's silence or a long loss grace has ended."""
    is_silent = any(task.node_id in context.silent_nodes() for task in slot.active)
    return is_silent or node_waits.long_awaited_task(context, slot) is not None


def _may_get_successor(context: ServiceContext, node_id: str) -> bool:
    node = context.node(node_id)
    if node is None or node.spec.availability is not Availability.ACTIVE:
        return False
    return not unmet_constraints(node, context.service.spec.task_template)


def _cause(context: ServiceContext, task: Task) -> Cause:
    """Say why the replica of `task` does not serve yet."""
    if is_on_down_node(context, task):
        return node_waits.down_node_cause(context, task)
    if task.node_id in context.silent_nodes():
        return _silent_node_cause(context, task.node_id)
    if not node_waits.is_restarting(task):
        return _start_cause(context, task)
    name = node_waits.node_name(context, task.node_id)
    text = f"waits for replica {task.slot or name}, which node {name} is starting again"
    return Cause(Reason.NODE_DOWN, text)


def _start_cause(context: ServiceContext, task: Task) -> Cause:
    replica = task.slot or node_waits.node_name(context, task.node_id)
    return Cause(Reason.NODE_DOWN, f"waits until replica {replica} runs; the last one serves on")


def _silent_node_cause(context: ServiceContext, node_id: str) -> Cause:
    name = node_waits.node_name(context, node_id)
    text = f"waits until node {name} answers or is marked down; the old task keeps running"
    return Cause(Reason.NODE_SILENT, text)
