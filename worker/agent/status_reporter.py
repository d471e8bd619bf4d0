"""Collects the task statuses that the manager has not stored yet.

A report has only the newest status of each task. When the manager has stored a report, the next one
is sent. If the session ends before a report is stored, its tasks are reported again in the next
session.

Each report is a write on all managers. So some statuses wait a moment for others
(`can_batch_status`).
"""

import asyncio

from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import StatusReport, TaskStatusUpdate
from common.protocol.timeouts import GATHER_S

UPDATES_MAX = 1024  # maximum number of tasks in one report


def is_starting_or_stopping(task: Task, status: TaskStatus) -> bool:
    """Whether this node still has to prepare, start or stop `task`."""
    if task.desired_state.to_run:
        return status.state < min(task.desired_state, TaskState.RUNNING)
    return not status.state.has_ended


def can_batch_status(task: Task, status: TaskStatus) -> bool:
    """Whether `status` may wait for others. With volumes, each step may decide their home."""
    container = task.spec.container_spec
    has_volumes = task.volumes or (container is not None and container.mounts)
    return not (has_volumes or status.err or (status.state.has_ended and task.desired_state.to_run))


class StatusReporter:
    """Holds the task statuses to send, and those that were sent but are not stored yet."""

    def __init__(self) -> None:
        self._pending: dict[str, TaskStatus] = {}
        self._sent: dict[str, TaskStatus] = {}
        self._number = 0
        self._gathering: asyncio.TimerHandle | None = None  # while the pending statuses wait
        # Set when `next_report` or `is_acknowledged` may have a new result.
        self.changed = asyncio.Event()

    def record(self, task_id: str, status: TaskStatus, *, waits: bool = False) -> None:
        """Record the newest status of a task. With `waits`, others have GATHER_S to join it."""
        if not waits:
            self._end_gathering()
        elif not self._pending and self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(GATHER_S, self._end_gathering)
        self._pending[task_id] = status

    def _end_gathering(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self.changed.set()

    def forget_task(self, task_id: str) -> None:
        """Forget a task that is no longer assigned to this node."""
        self._pending.pop(task_id, None)
        self._sent.pop(task_id, None)

    def begin_session(self) -> None:
        """Queue all statuses again that the manager has not stored.

        The reports of the last session may be lost.
        """
        self._pending = self._sent | self._pending
        self._sent = {}
        self._number = 0
        self._end_gathering()

    def next_report(self) -> StatusReport | None:
        """Return the next report of task statuses for the manager.

        Returns None if there is nothing new, or if the last report is not stored yet.
        """
        if self._sent or self._gathering is not None or not self._pending:
            return None
        self._sent = dict(list(self._pending.items())[:UPDATES_MAX])
        for id in self._sent:
            del self._pending[id]
        self._number += 1
        updates = (TaskStatusUpdate(task_id=id, status=s) for id, s in self._sent.items())
        return StatusReport(number=self._number, updates=tuple(updates))

    def acknowledge(self, number: int) -> None:
        """Record that the manager has stored all reports up to `number`."""
        if number >= self._number:
            self._sent = {}
            self.changed.set()

    def is_acknowledged(self, number: int) -> bool:
        """Whether the manager has stored report `number` of this session.

        A report also counts as stored if all its tasks were removed since then.
        """
        return number < self._number or not self._sent
