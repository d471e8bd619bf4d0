"""Moves the files of an ended container to a new one, so that a crash at any moment loses none.

The two writable layers are exchanged in one system call. A repetition would exchange them back, so
the new container first stores the inode of the layer that it is about to get.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path

from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk import atomic_files
from common.errors import NotFound, Unavailable
from worker.engine.filesystem import placeholders
from worker.engine.model.container import Container, MountPoint
from worker.engine.model.container_store import INHERITED, ContainerStore
from worker.engine.model.protocols import Images
from worker.runtime import syscalls as sc
from worker.volumes.cancellation_shield import run_uninterrupted
from worker.volumes.disk_errors import translate_disk_errors
from worker.volumes.volume_service import VolumeService


class FileHandover:
    """Hands on anonymous volumes and writable layers. All methods are safe to repeat."""

    def __init__(
        self,
        disk: ContainerStore,
        images: Images,
        volumes: VolumeService,
        find: Callable[[str], Container],
    ) -> None:
        self._disk = disk
        self._images = images
        self._volumes = volumes
        self._find = find

    def layer(self, container: Container) -> Path:
        """Return the directory of the container's writable layer."""
        return self._disk.directory(container.id) / "upper"

    async def has_inherited(self, container: Container) -> bool:
        """Say whether the container has got the writable layer of another one."""
        return await read_in_thread(_has_inherited, self._disk.directory(container.id))

    async def drop_placeholders(
        self, old: Container, new: Container, paths: placeholders.Placeholders
    ) -> None:
        """Remove what Shoal has created from the layer that `new` is to get. Raises OSError."""
        async with _at_rest(old, new):
            upper = self.layer(old)
            lower = self._images.lower_dirs(old.image_id)
            await run_in_thread_shielded(placeholders.remove, upper, lower, paths)

    async def take_layer(self, old: Container, new: Container) -> None:
        """Give `new`, which has never run, the writable layer of `old`. Both have the same image.

        Raises OSError, Unavailable.
        """
        async with _at_rest(old, new):
            if await self.has_inherited(new):
                return
            # From now on, no new container could replace a lost record.
            await run_in_thread_shielded(self._disk.save_record, new.record, True)
            directories = self._disk.directory(old.id), self._disk.directory(new.id)
            await run_in_thread_shielded(_exchange_layers, *directories)

    async def take_volumes(self, old: Container, new: Container, paths: Collection[str]) -> None:
        """Give `new` the anonymous volumes that `old` has at `paths`, in place of its own.

        Raises OSError, ShoalError.
        """
        async with _at_rest(old, new):
            offered = {p.destination: p for p in old.record.mounts if self._is_movable(p)}
            taken = {
                point: replace(point, name=other.name, source=other.source)
                for point in new.record.mounts
                if point.destination in paths and self._is_movable(point)
                if (other := offered.get(point.destination)) and other.name != point.name
            }
            if not taken:
                return
            for point in taken:
                await run_in_thread_shielded(self._volumes.mark_for_removal, point.name)
            mounts = tuple(taken.get(point, point) for point in new.record.mounts)
            await run_uninterrupted(self._set_mounts(new, mounts))
        for point in taken:
            if not self._volumes.container_ids(point.name):
                await self._volumes.remove(point.name, force=True)

    async def keep_volume(self, name: str, labels: dict[str, str]) -> None:
        """Turn an anonymous volume into a named one with `labels`. Raises ShoalError."""
        with translate_disk_errors(f"keep volume {name}"):
            await self._volumes.keep_anonymous(name, labels)
            for container_id in self._volumes.container_ids(name):
                with contextlib.suppress(NotFound):  # it is being created, and mounts it by name
                    await self._detach(self._find(container_id), name)

    async def _detach(self, container: Container, name: str) -> None:
        """Let the volume `name` stay when `container` is removed."""
        if not any(point.name == name and point.anonymous for point in container.record.mounts):
            return
        async with container.lock:
            mounts = tuple(
                replace(point, anonymous=False) if point.name == name else point
                for point in container.record.mounts
            )
            if not container.removed:
                await run_uninterrupted(self._set_mounts(container, mounts))

    async def _set_mounts(self, container: Container, mounts: tuple[MountPoint, ...]) -> None:
        record = replace(container.record, mounts=mounts)
        await run_in_thread_shielded(self._disk.save_record, record, True)
        container.record = record

    def _is_movable(self, point: MountPoint) -> bool:
        volume = self._volumes.get_record(point.name) if point.anonymous else None
        return volume is not None and volume.is_plain_directory and not point.read_only


@contextlib.asynccontextmanager
async def _at_rest(old: Container, new: Container) -> AsyncIterator[None]:
    """Within this context, neither container is started, opened or removed."""
    async with old.lock, new.lock:
        for container in (old, new):
            if container.has_process or container.removed:
                raise Unavailable(f"container {container.name} was started or removed meanwhile")
        yield


def _has_inherited(directory: Path) -> bool:
    try:
        return (directory / INHERITED).read_bytes() == _layer_inode(directory)
    except FileNotFoundError:
        return False


def _exchange_layers(old: Path, new: Path) -> None:
    atomic_files.replace(new / INHERITED, _layer_inode(old))
    atomic_files.sync_directory(new.parent)
    sc.exchange_paths(str(old / "upper"), str(new / "upper"))
    atomic_files.sync_directory(new)
    atomic_files.sync_directory(old)


def _layer_inode(directory: Path) -> bytes:
    return str((directory / "upper").stat().st_ino).encode()
