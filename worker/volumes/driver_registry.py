"""Connects a node's volumes with volume drivers.

The code for volume drivers is loaded only when it is needed.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from common.asyncio_tasks import run_in_thread_shielded
from common.config import HttpProxyConfig
from common.errors import NotFound
from common.ids import IdGenerator
from worker.background_tasks import BackgroundTasks
from worker.volumes import api_json, mount
from worker.volumes.api_json import LOCAL, Rows, Volume, VolumeJson

if TYPE_CHECKING:
    from worker.volumes.plugin_driver import PluginDrivers

Action = Callable[[], Awaitable[None]]  # unmounts or removes a volume
_NO_PROXIES = HttpProxyConfig()
_UNMOUNT_WAIT_S = 5.0  # callers wait at most this many seconds for a driver to unmount a volume


class DriverRegistry:
    """The volume drivers of one node, except `local`."""

    def __init__(
        self,
        directories: Sequence[Path],
        ids: IdGenerator,
        ours: Sequence[Path],
        background: BackgroundTasks,
        proxies: HttpProxyConfig = _NO_PROXIES,
    ) -> None:
        """Prepare the registry.

        `directories` contain the sockets of plugins. `ours` are the daemon's state and run
        directories.
        """
        # The directory in which volumes are mounted.
        self.mounts = mount.mounts_directory(ours[1]) if len(ours) > 1 else None
        if self.mounts is not None:
            ours = (*ours, self.mounts)
        self._directories = directories
        self._proxies = proxies
        self._ids = ids
        self._ours = ours
        self._background = background
        self._loaded: PluginDrivers | None = None
        self._doing: dict[str, Action] = {}  # description -> operation that is being repeated

    @property
    def drivers(self) -> "PluginDrivers":
        if self._loaded is None:
            from common.docker.docker_plugins import DockerPlugins
            from worker.volumes.plugin_driver import PluginDrivers

            self._loaded = PluginDrivers(
                DockerPlugins(self._directories, self._proxies), self._ids, self._ours
            )
        return self._loaded

    @property
    def _present(self) -> bool:
        """Whether a directory for plugins exists. Without one, this machine has no plugins."""
        return any(map(os.path.isdir, self._directories))

    async def names(self) -> tuple[str, ...]:
        return tuple(await self.drivers.names()) if self._present else ()

    async def find_driver(self, name: str) -> str:
        """Return the driver that has volume `name`, or `local` if no driver says so in time."""
        return (await self.drivers.find_driver(name) if self._present else "") or LOCAL

    async def list_volumes(self, known: Mapping[str, Volume]) -> tuple[Rows, tuple[str, ...]]:
        """Return the volumes of all drivers, and the errors of drivers that could not list them.

        `known` are this node's records of volumes. They replace a missing list, and always give the
        labels and options.
        """
        ours = [volume for volume in known.values() if volume.driver != LOCAL]
        found, troubles = await self.drivers.list_volumes() if ours or self._present else ({}, ())
        shown = [api_json.volume_json(volume, "") for volume in ours if volume.driver not in found]
        for driver, volumes in found.items():
            for told in volumes:
                mine = known.get(told.name)
                # Ignore a volume whose name this node uses for another driver's volume.
                if mine is None or mine.driver == driver:
                    scope = await self.drivers.scope(driver)
                    shown.append(api_json.driver_volume_json(mine, driver, told, scope))
        return shown, troubles

    async def inspect(self, driver: str, name: str, known: Volume | None) -> VolumeJson:
        """Return a driver's volume as Docker's API shows it. Raises NotFound, Unavailable."""
        told = await self.drivers.inspect_volume(driver, name)
        if told is None:
            raise NotFound(f"get {name}: no such volume: its driver {driver} does not know it")
        return api_json.driver_volume_json(known, driver, told, await self.drivers.scope(driver))

    async def unmount(self, name: str, place: Path, unmount: Action) -> None:
        """Let the driver unmount the volume `name` if no container uses it. Retry after an error.

        `unmount` is the function that does this once. After _UNMOUNT_WAIT_S seconds, the retries
        continue in the background. They end if the driver refuses several times.
        """
        unmounting = self._background.start(self._unmount(name, place, unmount), f"unmount {name}")
        await asyncio.wait([unmounting], timeout=_UNMOUNT_WAIT_S)

    async def _unmount(self, name: str, place: Path, unmount: Action) -> None:
        from worker.volumes.plugin_driver import delete_mount_id

        if not await self._retry(unmount, f"unmount volume {name}"):
            await run_in_thread_shielded(delete_mount_id, place)

    async def _retry(self, work: Action, what: str) -> bool:
        """Repeat `work` until it succeeds. Return False if the driver refuses it several times.

        `what` describes the work. A later call with the same description replaces this call.
        """
        from worker.volumes.plugin_driver import retry

        self._doing[what] = work
        try:
            return await retry(work, what, lambda: self._doing.get(what) is work)
        finally:
            if self._doing.get(what) is work:
                del self._doing[what]

    def unmount_later(self, name: str, place: Path, unmount: Action) -> None:
        """Unmount a volume that a crash may have left mounted, if no container uses it.

        This runs in the background, because the driver may start later than this daemon.
        """
        self._background.start(self._unmount(name, place, unmount), f"unmount {name}")

    async def try_unmount(self, place: Path, unmount: Action) -> None:
        """Call `unmount` once, because the volume is being removed. The driver may refuse."""
        from common.docker.docker_plugins import PluginError
        from worker.volumes.plugin_driver import delete_mount_id

        try:
            await unmount()
        except PluginError:
            await run_in_thread_shielded(delete_mount_id, place)

    def retry_removal(self, name: str, remove: Action) -> None:
        """Repeat `remove` until it succeeds, or until the driver has refused it several times."""
        what = f"remove volume {name}"
        self._background.start(self._retry(remove, what), what)
