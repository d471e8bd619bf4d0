"""Lifecycle hooks of a task's container, for other parts of the node.

The proxy and the files of projects use them, so the executor knows neither. `node/agent_factory.py`
gives it the hooks.
"""

from collections.abc import AsyncIterator, Awaitable, Callable

from common.model.container import ContainerCreate
from common.model.task import Task
from worker.engine.logs.container_logs import LogLine, LogQuery
from worker.engine.model.container import Container

Start = Callable[[], Awaitable[None]]
ReadLog = Callable[[LogQuery], AsyncIterator[LogLine]]


class TaskHook:
    """Is called for each task, and does nothing. A subclass overrides the methods that it needs.

    A ShoalError fails the task's step, as one of the executor does.
    """

    async def wait_creatable(self, task: Task) -> None:
        """Wait for what `configure` needs. This is cancelled if the task has to stop."""

    async def configure(self, task: Task, body: ContainerCreate) -> ContainerCreate:
        """Return the settings with which the task's container is created."""
        return body

    async def wait_startable(self, task: Task) -> None:
        """Wait for what `start` needs. This is cancelled if the task has to stop."""

    def unfilled_mounts(self, task: Task) -> list[str]:
        """Return the targets of the mounts that only `start` fills, and so not a trial start."""
        return []

    async def start(self, task: Task, container: Container, start: Start) -> tuple[str, ...]:
        """Call `start` once. Return entries for `TaskStatus.kept_files`."""
        await start()
        return ()

    async def after_end(self, container: Container) -> None:
        """Act on the task's end, and again before its removal. Only log failures."""

    async def after_removal(self, task_id: str) -> None:
        """Delete what `configure` has made, even if the task never had a container."""

    def filter_log(self, service_name: str, read: ReadLog) -> ReadLog:
        """Return the function that reads a task's log for `service logs`."""
        return read
