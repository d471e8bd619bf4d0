"""What the guard of the disk may do to the tasks of its node, and what it has done to them."""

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

# No program may count on files in these directories (Filesystem Hierarchy Standard).
TEMPORARY = ("tmp", "var/tmp", "var/cache")

log = logging.getLogger(__name__)


class AgentTasks(NamedTuple):
    """The agent's view of its tasks."""

    find: Callable[[str], Task | None]
    unfinished: Callable[[], list[Task] | None]  # None: not known yet
    remove_container: Callable[[str], Awaitable[None]]  # takes a task's id, and keeps its log


class TaskFiles:
    """Deletes files that ended tasks have written outside their volumes. No later task gets them.

    These go: temporary files, the file that was seen to fill the disk, and all files of a task
    whose service the user has changed since, as with Compose. A sign of data keeps even those.
    """

    def __init__(
        self, engine: "Engine", agent: AgentTasks, find_data: Callable[[Path], Collection[str]]
    ) -> None:
        """`find_data` returns the paths in a writable layer that hold data. It blocks."""
        self._find_data = find_data
        self._engine = engine
        self._agent = agent
        self._holds_data: set[str] = set()  # ids of ended containers
        self._cleared: dict[str, bool] = {}  # by id: whether all files are gone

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
        self._cleared = {id: is_empty for id, is_empty in self._cleared.items() if id in existing}
        needed = {task.id for task in unfinished}
        return [
            container
            for container in containers
            if container.state in ("created", "exited") and container.task_id not in needed
            if self.may_stop(container) and container.id not in self._holds_data
        ]

    async def delete_files(self, container: Container, runaway_file: str = "") -> bool:
        """Delete what may go of an ended container's files. Return whether there was any."""
        is_outdated = self._is_outdated(container)
        is_cleared = self._cleared.get(container.id) in (True, is_outdated)
        if (is_cleared and not runaway_file) or not await self._has_no_sign_of_data(container):
            return False
        layer = self._engine.files.upper_dir(container.id)
        async with container.lock:
            if container.has_process or container.removed:
                return False
            paths = await read_in_thread(_expendable_paths, layer, is_outdated, runaway_file)
            await run_in_thread_shielded(_delete, paths)
        if container in self.dead_containers():  # otherwise, its node may start it again
            self._cleared[container.id] = is_outdated
        return bool(paths)

    def is_removable(self, container: Container) -> bool:
        """Whether a dead container has no anonymous volume, which would go with it."""
        return not any(mount.anonymous for mount in container.record.mounts)

    async def remove(self, container: Container) -> bool:
        """Remove a dead container, but not its log. Return False if it has to stay."""
        layer = self._engine.files.upper_dir(container.id)
        if not self._is_outdated(container) and await read_in_thread(_has_lasting_files, layer):
            return False
        if not await self._has_no_sign_of_data(container):
            return False
        if container not in self.dead_containers():
            return False
        await self._agent.remove_container(container.task_id)
        return True

    def _is_outdated(self, container: Container) -> bool:
        """Whether a later task of the container's service, with another spec, is on this node."""
        task = self.task_of(container)
        return task is not None and any(
            other.service_id == task.service_id
            and other.created_at > task.created_at
            and other.spec != task.spec
            for other in self._agent.unfinished() or ()
        )

    async def _has_no_sign_of_data(self, container: Container) -> bool:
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


def _expendable_paths(layer: Path, is_outdated: bool, runaway_file: str) -> list[Path]:
    layer = layer.resolve()
    if is_outdated:
        return list(layer.iterdir())
    # The container has made the links in its layer, and they may lead to files of the host.
    directories = (layer / name for name in TEMPORARY)
    paths = [
        path
        for directory in directories
        if os.path.realpath(directory) == str(directory) and directory.is_dir()
        for path in directory.iterdir()
    ]
    if runaway_file and os.path.realpath(runaway_file) == runaway_file:
        paths.append(Path(runaway_file))
    return paths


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
