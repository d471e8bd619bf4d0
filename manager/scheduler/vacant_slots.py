"""Tracks the slots that are about to get a task, until that has had its turn.

The room of a crashed task is free before the orchestrator and the allocator have prepared the
replacement. If a task that was waiting took it, one crash could leave a service down for good. The
same holds for the room of global services on a node that begins to take tasks.
"""

import datetime as dt
from collections.abc import Iterator

from common.model.service import Service
from common.model.task import Task, TaskState
from manager.queries.nodes import constraints_allow
from manager.scheduler.task_resources import has_reservations
from manager.store.view import View

# Waiting tasks get their turn after this time at the latest, even if other tasks keep crashing.
HOLD_MAX = dt.timedelta(seconds=2)

SlotKey = tuple[str, int | str]


def task_slot_key(task: Task) -> SlotKey:
    return task.service_id, task.slot or task.node_id


class VacantSlots:
    """The slots for which tasks that have found no node before must wait."""

    def __init__(self) -> None:
        self.slots: set[SlotKey] = set()
        self.until: dt.datetime | None = None  # None: nobody has to wait
        self._opened: set[str] = set()  # ids of the nodes that have begun to take tasks

    def record_node(self, node_id: str) -> None:
        self._opened.add(node_id)

    def record_task(self, task: Task) -> None:
        if _has_crashed(task) and task.service_id:
            self.slots.add(task_slot_key(task))

    def drop_settled(self, view: View, now: dt.datetime) -> bool:
        """Forget the slots that are settled. Return whether this has ended a wait."""
        before = self.until
        if before is not None and before <= now:
            self.slots.clear()
            self._opened.clear()
        empty = {slot for node_id in self._opened for slot in _empty_global_slots(view, node_id)}
        self._opened = {node_id for _, node_id in empty}
        self.slots = {slot for slot in self.slots if any(map(_is_open, view.find(Task, slot=slot)))}
        self.slots.update(empty)
        self.until = (before or now + HOLD_MAX) if self.slots else None
        return before is not None and self.until is None


def _empty_global_slots(view: View, node_id: str) -> Iterator[tuple[str, str]]:
    """Yield the slots on a node in which a global service has yet to ask for its reservations."""
    for service in view.find(Service, mode="global"):
        spec, slot = service.spec.task_template, (service.id, node_id)
        if service.stopped_at or service.pending_delete or not has_reservations(spec):
            continue
        has_task = any(task.desired_state.to_run for task in view.find(Task, slot=slot))
        if not has_task and constraints_allow(view, node_id, spec):
            yield slot


def _has_crashed(task: Task) -> bool:
    return task.status.state.has_ended and task.desired_state is TaskState.RUNNING


def _is_open(task: Task) -> bool:
    """Whether `task` may still be replaced, or is a replacement that was not tried yet."""
    is_untried = not task.status.state.has_node and not task.status.err
    return _has_crashed(task) or (is_untried and task.desired_state.to_run)
