"""Prepares the project mounts of this node's tasks (`common/model/project_mounts.py`).

project/TASK/NUMBER   the task's own copy of a file or directory, which is bind-mounted
project/TASK/volumes  the files that it wants in its volumes

A volume has the files of the running task that started last. So if a new task fails beside an old
one, the old one gets its files back.
"""

import asyncio
import contextlib
import logging
import os
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.disk import atomic_files
from common.disk.remove_tree import remove_tree
from common.errors import ShoalError, describe_error
from common.model import project_mounts
from common.model.container import ContainerCreate
from common.model.mounts import Mount
from common.model.project_mounts import ProjectFile, ProjectMount, normalize_target
from common.model.task import Task
from worker.engine.model.container import Container, MountPoint
from worker.projects import project_file_copies
from worker.volumes.project_files import project_file_record, project_file_sync

if TYPE_CHECKING:
    from worker.engine.engine import Engine
    from worker.images.image_service import ImageService

_VOLUMES = "volumes"

log = logging.getLogger(__name__)


class _VolumeFiles(msgspec.Struct, frozen=True):
    owner: tuple[int, int]
    by_target: dict[str, tuple[ProjectFile, ...]]
    mounts: dict[str, ProjectMount] = {}  # by target; release 0.5.0 has not stored them


class ProjectMounts:
    """The project mounts of all tasks. Tasks without any cost no work on the disk."""

    def __init__(self, directory: Path, engine: "Engine", images: "ImageService") -> None:
        self._directory = directory
        self._engine = engine
        self._images = images
        self._staged: set[str] | None = None  # ids of the tasks that have a directory
        self._loading = asyncio.Lock()
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()  # by volume
        self._starting: dict[str, Container] = {}  # by task id

    async def _load(self) -> set[str]:
        """Return the tasks that have a directory. At first, delete those that a crash has left."""
        async with self._loading:
            if self._staged is None:
                found = await read_in_thread(lambda: {p.name for p in self._directory.glob("*")})
                used = {container.task_id for container in self._engine.list(all=True)}
                for task_id in found - used:
                    await run_in_thread_shielded(remove_tree, self._directory / task_id)
                self._staged = found & used
            return self._staged

    async def stage_files(
        self, task: Task, body: ContainerCreate, archives: Mapping[str, bytes]
    ) -> ContainerCreate:
        """Write the task's files to the disk, and return `body` with the mounts of its copies.

        `archives` has the data of secrets by name. No volume changes yet: an old task may use it.
        """
        mounts, host = project_mounts.from_spec(task.spec.container_spec), body.host_config
        image, directory = self._images.get(body.image), self._directory / task.id
        layers, user = self._images.lower_dirs(image.id), body.user or image.config.user
        (await self._load()).add(task.id)
        with _errors("prepare the paths of the project"):
            owner = await read_in_thread(project_file_copies.resolve_uid_gid, layers, user)
            # In a user namespace, only the mounts of volumes translate ids.
            to_host = partial(self._engine.host_uid_gid, host)
            on_host = to_host(*owner)
            await run_in_thread_shielded(_write, directory, mounts, archives, owner, to_host)
            for path in task.new_directories:
                await run_in_own_thread(
                    partial(project_file_copies.ensure_bind_source, path, on_host)
                )
        copies = (
            Mount(type="bind", source=f"{directory}/{n}", target=m.target, read_only=m.read_only)
            for n, m in enumerate(mounts)
            if m.kind == "copy"
        )
        return replace(body, host_config=replace(host, mounts=(*(host.mounts or ()), *copies)))

    @contextlib.asynccontextmanager
    async def populate_volumes(self, container: Container) -> AsyncIterator[tuple[str, ...]]:
        """Put a task's files into its volumes. Start its container within this context.

        Yield the value of `TaskStatus.kept_files`.
        """
        if container.task_id not in await self._load():
            yield ()
            return
        self._starting[container.task_id] = container
        try:
            wanted = await self._read(container)
            conflicts = {}
            for point in _volume_points(container, wanted):
                async with self._locks.setdefault(point.name, asyncio.Lock()):
                    conflicts[point.destination] = await self._sync(point, wanted)
            own = self._directory / container.task_id
            await run_in_own_thread(
                partial(project_file_copies.make_mount_points, own, container.record)
            )
            yield project_mounts.to_conflict_report(conflicts)
        finally:
            del self._starting[container.task_id]

    async def on_task_ended(self, ended: Container) -> None:
        """Give the volumes of a task that has ended the files of the tasks that still run."""
        if ended.task_id not in await self._load():
            return
        for name in sorted({point.name for point in ended.record.mounts if point.type == "volume"}):
            try:
                async with self._locks.setdefault(name, asyncio.Lock()):
                    for point, wanted in reversed(await self._latest_users(name, ended)):
                        await self._sync(point, wanted)
            except ShoalError as error:
                log.warning("volume %s keeps the files of task %s: %s", name, ended.task_id, error)

    async def _latest_users(
        self, volume: str, ended: Container
    ) -> list[tuple[MountPoint, _VolumeFiles]]:
        """Return the mounts of `volume` that no later task's mount covers, the latest first."""
        staged, found = await self._load(), list[tuple[MountPoint, _VolumeFiles]]()
        running = sorted(self._engine.list(), key=lambda one: one.current.started_at)
        for other in reversed([*running, *self._starting.values()]):
            has_volume = any(point.name == volume for point in other.record.mounts)
            if other is ended or other.task_id not in staged or not has_volume:
                continue
            wanted = await self._read(other)
            for point in _volume_points(other, wanted):
                path = PurePosixPath(point.subpath)
                if point.name == volume and not any(
                    path.is_relative_to(p.subpath) for p, _ in found
                ):
                    found.append((point, wanted))
        return found

    async def remove(self, task_id: str) -> None:
        """Delete the files of a task whose container is gone."""
        if task_id in (staged := await self._load()):
            await run_in_thread_shielded(remove_tree, self._directory / task_id)
            staged.discard(task_id)

    async def _read(self, container: Container) -> _VolumeFiles:
        path = self._directory / container.task_id / _VOLUMES
        with _errors("read the files of the project"):
            return msgspec.msgpack.decode(await read_in_thread(path.read_bytes), type=_VolumeFiles)

    async def _sync(self, point: MountPoint, wanted: _VolumeFiles) -> list[str]:
        """Update one mount. Return the paths within it that have a conflict."""
        volumes, given = self._engine.volumes, wanted.by_target[point.destination]
        users = (*self._engine.list(), *self._starting.values())
        mounted = {p.subpath for one in users for p in one.record.mounts if p.name == point.name}
        owner = (0, 0) if point.read_only else wanted.owner
        mount = wanted.mounts.get(point.destination)
        with _errors(f"copy the files of the project into volume {point.name}"):
            async with volumes.keep_mounted((point.name,), "project files"):
                data = volumes.path(point.name)
                sync = partial(
                    project_file_sync.sync,
                    record=data.with_name(project_file_record.FILE_NAME),
                    removed=mount.removed if mount else (),
                    choices=mount.choices if mount else (),
                )
                conflicts = await run_in_thread_shielded(
                    sync, data, point.subpath, given, owner, mounted
                )
        return [path.removeprefix(point.subpath).lstrip("/") for path in conflicts]


def _volume_points(container: Container, wanted: _VolumeFiles) -> list[MountPoint]:
    points = (point for point in container.record.mounts if point.destination in wanted.by_target)
    return sorted((p for p in points if p.type == "volume"), key=lambda point: point.subpath)


def _write(
    directory: Path,
    mounts: tuple[ProjectMount, ...],
    archives: Mapping[str, bytes],
    owner: tuple[int, int],
    to_host: Callable[[int, int], tuple[int, int]],
) -> None:
    remove_tree(directory)
    os.makedirs(directory, 0o700)
    by_target = {}
    for number, mount in enumerate(mounts):
        given = project_mounts.unpack([archives[name] for name in mount.secrets])
        if mount.kind == "volume":
            by_target[normalize_target(mount.target)] = given
        elif mount.kind == "copy":
            project_file_copies.write_copy(directory / str(number), given, owner, to_host)
    volume_mounts = {normalize_target(m.target): m for m in mounts if m.kind == "volume"}
    wanted = _VolumeFiles(owner, by_target, volume_mounts)
    atomic_files.replace(directory / _VOLUMES, msgspec.msgpack.encode(wanted))
    atomic_files.sync_directory(directory.parent)


@contextlib.contextmanager
def _errors(action: str) -> Iterator[None]:
    try:
        yield
    except (OSError, msgspec.DecodeError) as error:
        raise ShoalError(f"cannot {action}: {describe_error(error)}") from error
