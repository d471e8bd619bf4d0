"""Finds the kept anonymous volumes of a task in which nothing has been written yet."""

import asyncio

from common.model.task import Task
from common.volumes import anonymous_volumes
from worker.agent.executor import Executor

INTERVAL_S = 1.0
# A check reads the metadata of each file from the image, so large volumes are checked less often.
_PAUSE_PER_SECOND = 200
_PAUSE_MAX_S = 60.0


class WriteWatch:
    """Has the value of `TaskStatus.unwritten_volumes` in `paths`."""

    def __init__(self, executor: Executor, paths: tuple[str, ...]) -> None:
        self.paths = paths
        self._executor = executor
        self._lock = asyncio.Lock()  # an earlier check must not overwrite a later one
        self._due_s = 0.0
        self._has_served = False

    @property
    def is_due(self) -> bool:
        return asyncio.get_running_loop().time() >= self._due_s

    def note_start(self) -> None:
        """A restart can give the task another directory, whose writes have yet to count."""
        self._has_served = False

    async def note_serving(self, task: Task) -> None:
        if not self._has_served:
            self._has_served = True
            await self._executor.note_serving(task.id)
            self._due_s = 0.0

    async def check(self, task: Task) -> None:
        container = task.spec.container_spec
        if not (task.keeps_volumes or (container and anonymous_volumes.given_names(container))):
            return
        now = asyncio.get_running_loop().time
        async with self._lock:
            began_s = now()
            self.paths = await self._executor.unwritten_volumes(task.id)
            self._due_s = now() + min((now() - began_s) * _PAUSE_PER_SECOND, _PAUSE_MAX_S)
