"""Tracks the slots whose task has ended by itself, until their next task has had its turn.

The room of such a task is free before the orchestrator and the allocator have prepared the
replacement. If a task that was waiting took it, one crash could leave a service down for good.
"""

import datetime as dt

from common.model.task import Task, TaskState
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

    def record_task(self, task: Task) -> None:
        if _has_crashed(task) and task.service_id:
            self.slots.add(task_slot_key(task))

    def drop_settled(self, view: View, now: dt.datetime) -> bool:
        """Forget the slots that are settled. Return whether this has ended a wait."""
        before = self.until
        if before is not None and before <= now:
            self.slots.clear()
        self.slots = {slot for slot in self.slots if any(map(_is_open, view.find(Task, slot=slot)))}
        self.until = (before or now + HOLD_MAX) if self.slots else None
        return before is not None and self.until is None


def _has_crashed(task: Task) -> bool:
    return task.status.state.has_ended and task.desired_state is TaskState.RUNNING


def _is_open(task: Task) -> bool:
    """Whether `task` may still be replaced, or is a replacement that was not tried yet."""
    is_untried = not task.status.state.has_node and not task.status.err
    return _has_crashed(task) or (is_untried and task.desired_state.to_run)
