"""Keeps a task from starting while a container that was told to stop has one of its volumes.

The leader does the same for the tasks that it knows
(`manager/dispatcher/assignments/volume_fence.py`). Only the node knows the others: orphaned and
deleted tasks, and containers that belong to no service. It also starts tasks without a leader.
"""

import contextlib
from collections.abc import Callable, Iterator

from common import volume_wait_status
from common.model.task import Task
from common.volumes import anonymous_volumes
from common.volumes.volume_sharing import may_run_concurrently
from worker.agent.executor import Executor
from worker.agent.task_states import ContainerUsingVolume


class VolumeFence:
    """Decides whether the volumes of a task are free.

    Nothing is stored: the answer comes from the engine's containers, so it is also right after a
    restart of the daemon.
    """

    def __init__(self, executor: Executor, assigned: Callable[[str], Task | None]) -> None:
        """`assigned` returns the task with an id, or None if it is not assigned to this node."""
        self._executor = executor
        self._assigned = assigned
        self._starting: set[str] = set()

    @contextlib.contextmanager
    def mark_starting(self, task_id: str) -> Iterator[None]:
        """Count the task's container as running, because a start cannot be taken back."""
        self._starting.add(task_id)
        try:
            yield
        finally:
            self._starting.discard(task_id)

    def start_blocker(self, task: Task) -> str:
        """Return why the created container of `task` must not start now, or ""."""
        every = [(one, self._assigned(one.task_id)) for one in self._executor.volume_users(task.id)]
        users = [(one, other) for one, other in every if one.live or one.task_id in self._starting]
        # Only an update with start-first starts a task beside another one of its slot.
        start_first = any(
            other is not None
            and (other.service_id, other.slot) == (task.service_id, task.slot)
            and not _is_leaving(user, other)
            for user, other in users
        )
        container = task.spec.container_spec
        kept = anonymous_volumes.given_names(container).values() if container and users else ()
        for user, other in users:
            is_own = other is not None and other.service_id == task.service_id
            # A kept volume has directories for two tasks (`split_volume.py`), and none for a third.
            if start_first and is_own and user.volume in kept and _is_leaving(user, other):
                return volume_wait_status.status_message(user.volume, user.name)
            if not _is_leaving(user, other) or (start_first and is_own):
                continue
            staying = (
                t for u, t in every if t and u.volume == user.volume and not _is_leaving(u, t)
            )
            if other is None or not may_run_concurrently(task, other, staying):
                return volume_wait_status.status_message(user.volume, user.name)
        return ""


def _is_leaving(user: ContainerUsingVolume, task: Task | None) -> bool:
    """Whether a container was told to stop, or will be in a moment. `task` is its assignment."""
    if user.stopping:
        return True
    return bool(user.task_id) and (task is None or not task.desired_state.to_run)
