"""What the guard of the disk may do to the tasks of its node, and what it has done to them."""

import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk.remove_tree import remove_tree
from common.errors import ShoalError
from common.model import routes
from common.model.task import Task
from common.probes import health_rules
from worker.engine import task_journals
from worker.engine.model.container import Container

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)


class AgentTasks(NamedTuple):
    """The agent's view of its tasks."""

    find: Callable[[str], Task | None]
    unfinished: Callable[[], list[Task] | None]  # None: not known yet
    remove_container: Callable[[str], Awaitable[None]]  # takes a task's id, and keeps its log


class TaskFiles:
    """Deletes the files that tasks have written outside their volumes, unless they are data."""

    def __init__(
        self, engine: "Engine", agent: AgentTasks, find_data: Callable[[Path], Collection[str]]
    ) -> None:
        """`find_data` returns the paths in a writable layer that hold data. It blocks."""
        self._find_data = find_data
        self._engine = engine
        self._agent = agent
        self._holds_data: set[str] = set()  # ids of ended containers
        self._emptied: set[str] = set()

    def task_of(self, container: Container) -> Task | None:
        return self._agent.find(container.task_id) if container.task_id else None

    def is_stateful(self, container: Container) -> bool:
        task = self.task_of(container)
        return task is not None and health_rules.is_stateful(task)

    def may_stop(self, container: Container) -> bool:
        """Whether the container belongs to a task that is neither stateful nor the proxy."""
        task = self.task_of(container)
        if task is None or container.is_corrupt:
            return False
        return not (health_rules.is_stateful(task) or routes.is_proxy_task(task))

    def needed_images(self) -> set[str] | None:
        """Return the images in the specs of unfinished tasks, or None if they are not known."""
        tasks = self._agent.unfinished()
        if tasks is None:
            return None
        return {task.spec.container_spec.image for task in tasks if task.spec.container_spec}

    def dead_containers(self) -> list[Container]:
        """Return the containers of non-stateful tasks that will not run again, oldest first."""
        unfinished = self._agent.unfinished()
        if unfinished is None:
            return []
        containers = self._engine.list(all=True)
        existing = {container.id for container in containers}
        self._holds_data &= existing
        self._emptied &= existing
        needed = {task.id for task in unfinished}
        return [
            container
            for container in containers
            if container.state in ("created", "exited") and container.task_id not in needed
            if self.may_stop(container) and container.id not in self._holds_data
        ]

    def has_files(self, container: Container) -> bool:
        """Whether `delete_files` has not emptied this ended container yet."""
        return container.id not in self._emptied

    async def delete_files(self, container: Container) -> bool:
        """Empty the writable layer of an ended container. Return False if it has to stay."""
        if not await self._is_scratch(container):
            return False
        async with container.lock:
            if container.has_process or container.removed:
                return False
            await run_in_thread_shielded(_empty, self._engine.files.upper_dir(container.id))
        if container in self.dead_containers():  # otherwise, its node may start it again
            self._emptied.add(container.id)
        return True

    def is_removable(self, container: Container) -> bool:
        """Whether a dead container has no anonymous volume, which would go with it."""
        return not any(mount.anonymous for mount in container.record.mounts)

    async def remove(self, container: Container) -> bool:
        """Remove a dead container, but not its log. Return False if it has to stay."""
        if not await self._is_scratch(container) or container not in self.dead_containers():
            return False
        await self._agent.remove_container(container.task_id)
        return True

    async def _is_scratch(self, container: Container) -> bool:
        task = self.task_of(container)
        if task is None or container.removed:
            return False
        if await read_in_thread(self._find_data, self._engine.files.upper_dir(container.id)):
            self._holds_data.add(container.id)
            return False
        try:
            if task_journals.applies_to(task):  # the journal of a mounted database is in the layer
                await task_journals.keep_after_end(self._engine, container)
        except ShoalError as error:
            log.warning("keeping the files of task %s: %s", task.name, error)
            return False
        return True


def _empty(layer: Path) -> None:
    for entry in list(os.scandir(layer)):
        if entry.is_dir(follow_symlinks=False):
            remove_tree(Path(entry.path))
        else:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(entry.path)
