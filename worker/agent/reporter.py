"""Collects the task statuses that the manager has not stored yet. Does no I/O.

A report has only the newest status of each task. When the manager has stored a report, the next one
is sent. If the session ends before a report is stored, its tasks are reported again in the next
session.

Each report is a write on all managers. So some statuses wait a moment for others (`delay_s`).
"""

from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import StatusReport, TaskStatusUpdate

UPDATES_MAX = 1024  # maximum number of tasks in one report
STEP_S = 0.25  # longest delay for a step of a start, which nobody waits for
RESULT_S = 0.1  # longest delay for a task that is done, while others of this node are not


def is_unsettled(task: Task, status: TaskStatus) -> bool:
    """Whether this node still has to prepare, start or stop `task`."""
    if task.desired_state.to_run:
        return status.state < min(task.desired_state, TaskState.RUNNING)
    return not status.state.has_ended


def delay_s(task: Task, status: TaskStatus, *, is_node_busy: bool) -> float:
    """Return how long `status` may wait for its report.

    `is_node_busy`: whether any task of this node is unsettled. With volumes, each step may decide
    their home.
    """
    container = task.spec.container_spec
    has_volumes = task.volumes or (container is not None and container.mounts)
    if has_volumes or status.err or (status.state.has_ended and task.desired_state.to_run):
        return 0
    if is_unsettled(task, status):
        return STEP_S
    return RESULT_S if is_node_busy else 0


class Reporter:
    """Holds the task statuses to send, and those that were sent but are not stored yet."""

    def __init__(self) -> None:
        self._pending: dict[str, TaskStatus] = {}
        self._sent: dict[str, TaskStatus] = {}
        self._number = 0
        self._is_due = False

    def note(self, task_id: str, status: TaskStatus, *, waits: bool = False) -> None:
        """Record the newest status of a task. With `waits`, it only joins another report."""
        self._pending[task_id] = status
        self._is_due |= not waits

    def hurry(self) -> None:
        """Let the statuses that wait be reported."""
        self._is_due = bool(self._pending)

    def drop(self, task_id: str) -> None:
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
        self.hurry()

    def next(self) -> StatusReport | None:
        """Return the next report of task statuses for the manager.

        Returns None if there is nothing new, or if the last report is not stored yet.
        """
        if self._sent or not (self._pending and self._is_due):
            return None
        self._sent = dict(list(self._pending.items())[:UPDATES_MAX])
        for id in self._sent:
            del self._pending[id]
        self._is_due = bool(self._pending)
        self._number += 1
        updates = (TaskStatusUpdate(task_id=id, status=s) for id, s in self._sent.items())
        return StatusReport(number=self._number, updates=tuple(updates))

    def stored(self, number: int) -> None:
        """Record that the manager has stored all reports up to `number`."""
        if number >= self._number:
            self._sent = {}

    def is_stored(self, number: int) -> bool:
        """Whether the manager has stored report `number` of this session.

        A report also counts as stored if all its tasks were removed since then.
        """
        return number < self._number or not self._sent
