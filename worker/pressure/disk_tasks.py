"""What the guard of the disk may do to the tasks of its node."""

import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk.remove_tree import remove_tree
from common.errors import ShoalError
from common.health import health_rules
from common.model import proxy_network
from common.model.task import Task
from worker.engine import task_journals
from worker.engine.model.container import Container

if TYPE_CHECKING:
    from worker.engine.engine import Engine

# No program may count on files in these directories (Filesystem Hierarchy Standard).
TEMPORARY = ("tmp", "var/tmp", "var/cache")

log = logging.getLogger(__name__)


class AgentTasks(NamedTuple):
    """The agent's view of its tasks."""

    find: Callable[[str], Task | None]
    unfinished: Callable[[], list[Task] | None]  # None: not known yet
    remove_container: Callable[[str], Awaitable[None]]  # takes a task's id, and keeps its log


class TaskFiles:
    """Empties the temporary directories of ended tasks. All their other files stay."""

    def __init__(self, engine: "Engine", agent: AgentTasks) -> None:
        self._engine = engine
        self._agent = agent
        self._emptied: set[str] = set()  # ids of ended containers

    def task_of(self, container: Container) -> Task | None:
        return self._agent.find(container.task_id) if container.task_id else None

    def is_stateful(self, container: Container) -> bool:
        """Whether the container ranks as stateful, which none of a preview does."""
        task = self.task_of(container)
        return task is not None and not task.is_preview and health_rules.is_stateful(task)

    def may_stop(self, container: Container) -> bool:
        """Whether the container belongs to a task that is neither stateful nor the proxy."""
        task = self.task_of(container)
        if task is None or container.is_corrupt:
            return False
        return not (self.is_stateful(container) or proxy_network.is_proxy_task(task))

    def unfinished(self) -> list[Task]:
        return self._agent.unfinished() or []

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
        self._emptied &= existing
        needed = {task.id for task in unfinished}
        return [
            container
            for container in containers
            if container.state in ("created", "exited") and container.task_id not in needed
            if self.may_stop(container)
        ]

    async def empty_temporary_directories(self, container: Container) -> bool:
        """Delete the temporary files of an ended container. Return whether there were any."""
        if container.id in self._emptied or not await self._keep_journals(container):
            return False
        async with container.lock:
            if container.has_process or container.removed:
                return False
            paths = await read_in_thread(
                _temporary_files, self._engine.files.upper_dir(container.id)
            )
            await run_in_thread_shielded(_delete, paths)
        if container in self.dead_containers():  # otherwise, its node may start it again
            self._emptied.add(container.id)
        return bool(paths)

    def is_removable(self, container: Container) -> bool:
        """Whether a dead container has no anonymous volume, which would go with it."""
        return not any(mount.anonymous for mount in container.record.mounts)

    async def remove(self, container: Container) -> bool:
        """Remove a dead container, but not its log. Return False if it has to stay."""
        layer = self._engine.files.upper_dir(container.id)
        if await read_in_thread(_has_lasting_files, layer):
            return False
        if not await self._keep_journals(container):
            return False
        if container not in self.dead_containers():
            return False
        await self._agent.remove_container(container.task_id)
        return True

    async def _keep_journals(self, container: Container) -> bool:
        task = self.task_of(container)
        if task is None or container.removed:
            return False
        try:
            if task_journals.applies_to(task):  # the journal of a mounted database is in the layer
                await task_journals.keep_after_end(self._engine, container)
        except ShoalError as error:
            log.warning("keeping the files of task %s: %s", task.name, error)
            return False
        return True


def _temporary_files(layer: Path) -> list[Path]:
    layer = layer.resolve()
    # The container has made the links in its layer, and they may lead to files of the host.
    directories = (layer / name for name in TEMPORARY)
    return [
        path
        for directory in directories
        if os.path.realpath(directory) == str(directory) and directory.is_dir()
        for path in directory.iterdir()
    ]


def _has_lasting_files(layer: Path) -> bool:
    """Whether a layer has a file with contents outside the temporary directories."""
    skipped = {layer / name for name in (*TEMPORARY, "run", "var/run")}
    for top, directories, files in os.walk(layer):
        directories[:] = [name for name in directories if Path(top, name) not in skipped]
        if any(os.lstat(Path(top, name)).st_blocks for name in files):
            return True
    return False


def _delete(paths: list[Path]) -> None:
    for path in paths:
        if not path.is_symlink() and path.is_dir():
            remove_tree(path)
        else:
            path.unlink(missing_ok=True)
