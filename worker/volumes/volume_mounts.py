"""Mounts and unmounts the volumes that have options or a driver."""

import logging
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.errors import Conflict, ShoalError
from worker.volumes import local_driver_options, mount
from worker.volumes.api_json import (
    LOCAL,
    Volume,
)
from worker.volumes.directories import DATA
from worker.volumes.driver_registry import DriverRegistry
from worker.volumes.mount_refcounts import LocalMount, MountRefs, MountSource

_log = logging.getLogger(__name__)


class VolumeMounts:
    """The mounts of the volumes below `root`. A plain directory needs none."""

    def __init__(self, root: Path, plugged: DriverRegistry) -> None:
        self._root = root
        self._plugged = plugged
        self._holds = MountRefs(plugged.mounts)

    def _place(self, volume: Volume) -> Path:
        return self._root / volume.name / DATA

    def _content(self, volume: Volume) -> MountSource | None:
        """Return the source to mount as the volume; None if nothing has to be mounted."""
        if volume.is_plain_directory:
            return None
        if volume.driver != LOCAL:
            return self._plugged.drivers.as_mount_source(volume.driver, volume.name)
        wanted = local_driver_options.parse_mount_spec(volume.options)
        return LocalMount(volume.name, wanted) if wanted is not None else None

    def restore_holders(self, users: dict[str, Iterable[str]]) -> None:
        """Record the volumes of each running container. Nothing is unmounted before this call."""
        for holder, names in users.items():
            for name in names:
                self._holds.add_holder(name, holder)
        self._holds.allow_unmounts()

    async def acquire(self, volume: Volume, holder: str) -> None:
        """Keep the volume mounted for `holder`. Raises ShoalError, OSError."""
        if content := self._content(volume):
            await self._holds.acquire(volume.name, holder, content, self._place(volume))
        else:
            self._holds.add_holder(volume.name, holder)

    def holders(self, name: str) -> frozenset[str]:
        """Return the containers and operations that can reach the volume's files now."""
        return self._holds.holders(name)

    async def release(self, volume: Volume, holder: str) -> None:
        """Undo `acquire`, and unmount the volume if it has no other holder. Raises OSError."""
        self._holds.release(volume.name, holder)
        if self._content(volume) is None:
            return
        unmount = partial(self._unmount_unused, volume)
        if volume.driver == LOCAL:
            await unmount()
        else:
            await self._plugged.unmount(volume.name, self._place(volume), unmount)

    def unmount_later(self, volume: Volume) -> None:
        """Unmount a driver's volume in the background, unless it has a holder."""
        unmount = partial(self._unmount_unused, volume)
        self._plugged.unmount_later(volume.name, self._place(volume), unmount)

    async def try_unmount(self, volume: Volume) -> None:
        """Try once to unmount a driver's volume, unless it has a holder. Raises ShoalError."""
        await self._plugged.try_unmount(self._place(volume), partial(self._unmount_unused, volume))

    async def _unmount_unused(self, volume: Volume) -> None:
        if content := self._content(volume):
            await self._holds.unmount_unused(volume.name, content, self._place(volume))

    async def migrate_legacy_bind(self, volume: Volume) -> None:
        """Move the volume's bind mount, made by release 0.1.0, out of the state directory."""
        content = self._content(volume)
        if isinstance(content, LocalMount) and content.is_bind:
            try:
                await self._holds.migrate_legacy_mount(volume.name, content, self._place(volume))
            except (ShoalError, OSError) as error:
                _log.error("cannot mount volume %s again: %s", volume.name, error)

    async def clear_stale_mount(self, volume: Volume) -> None:
        """Remove the mount that was made before the record of `volume` was lost.

        If containers use the mount, it stays. Raises Conflict if it stays, and the new `volume` is
        a plain directory.
        """
        place = self._place(volume)
        if not self.holders(volume.name):
            await run_in_thread_shielded(mount.detach, place)
        elif volume.is_plain_directory and await read_in_thread(mount.is_mounted, place):
            raise Conflict(
                f"containers that run have volume {volume.name}, which may have options or a "
                "driver: give these with -o and --driver, or stop the containers first"
            )

    def unmount_for_removal(self, name: str) -> None:
        """Unmount the volume, so that removing it does not delete mounted files.

        Raises Conflict. This function blocks: call it in a thread.
        """
        directory = self._root / name
        mount.detach(directory / DATA)
        if mount.contains_mounts(directory):
            raise Conflict(f"remove {name}: something is mounted in {directory}; unmount it first")
