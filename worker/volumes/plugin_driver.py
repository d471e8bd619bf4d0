"""Uses volumes of volume plugins (https://docs.docker.com/engine/extend/plugins_volume/).

A driver mounts a volume in a directory of its choice. Shoal makes a bind mount of this directory at
the usual path of the volume. So containers find all volumes in the same way, and the kernel's list
of mounts shows which volumes are mounted. Each request to mount has an id, which is stored before
the request is sent:

volumes/NAME/mounted   the id under which the driver may have mounted the volume for this node
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from common.asyncio_tasks import gather_or_cancel, read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.disk import state_files
from common.docker.docker_plugins import VOLUME_DRIVER, DockerPlugins, PluginError
from common.errors import Invalid, ShoalError, Unavailable
from common.ids import IdGenerator
from common.to_process import run_in_process
from worker.volumes import mount
from worker.volumes.api_json import DriverVolumeInfo
from worker.volumes.mount_refcounts import MountSource

_MARK = "mounted"
_ID = re.compile(rb"^[0-9a-f]{64}\Z")
_ASK_S = 10.0  # seconds for a driver's answer
# Seconds for an answer that must come soon, for example if all drivers are asked.
_PROBE_S = 2.0
# Seconds for requests that may first have to move a disk from another machine, and format it.
_MOUNT_S = 120.0
# Seconds that `retry` waits before the second try; this time doubles with each try.
_FIRST_WAIT_S = 1.0
_WAIT_MAX_S = 60.0
_REFUSALS = 5

_log = logging.getLogger(__name__)

T = TypeVar("T")


class _EmptyResponse(msgspec.Struct, frozen=True, rename="pascal"):
    """A driver's answer that contains no data."""


class _GetResponse(msgspec.Struct, frozen=True, rename="pascal"):
    volume: DriverVolumeInfo | None = None


class _ListResponse(msgspec.Struct, frozen=True, rename="pascal"):
    volumes: tuple[DriverVolumeInfo, ...] | None = None


class _MountResponse(msgspec.Struct, frozen=True, rename="pascal"):
    mountpoint: str | None = None


class _Capability(msgspec.Struct, frozen=True, rename="pascal"):
    scope: str | None = None


class _Capabilities(msgspec.Struct, frozen=True, rename="pascal"):
    capabilities: _Capability | None = None


class PluginDrivers:
    """Calls the volume drivers that are plugins.

    Methods for a single driver raise Unavailable if this driver does not answer.
    """

    def __init__(self, plugins: DockerPlugins, ids: IdGenerator, ours: Sequence[Path]) -> None:
        """Prepare the calls.

        `ours` are the daemon's own directories, which a driver cannot give to containers.
        """
        self._plugins = plugins
        self._ids = ids
        self._ours = ours
        self._scopes: dict[str, str] = {}

    async def names(self) -> list[str]:
        return await self._plugins.names(VOLUME_DRIVER)

    async def create_volume(self, driver: str, name: str, options: Mapping[str, str]) -> None:
        """Let the driver create a volume. Raises Invalid if the driver refuses."""
        asked = {"Name": name, "Opts": options}
        try:
            await self._ask(driver, "Create", asked, _EmptyResponse, _MOUNT_S)
        except PluginError as error:
            raise Invalid(f"create {name}: {error}") from error

    async def inspect_volume(
        self, driver: str, name: str, *, soon: bool = False
    ) -> DriverVolumeInfo | None:
        """Return the driver's description of a volume; None if it has no such volume.

        With `soon`, do not wait long for the driver's answer, or for a missing driver to start.
        """
        deadline_s = _PROBE_S if soon else _ASK_S
        try:
            return (await self._ask(driver, "Get", {"Name": name}, _GetResponse, deadline_s)).volume
        except PluginError:  # drivers answer with an error if they do not have the volume
            return None

    async def find_driver(self, name: str) -> str:
        """Return the driver that has the volume `name`; "" if no driver says so in time."""
        found: list[str] = []

        async def ask(driver: str) -> None:
            with contextlib.suppress(ShoalError):
                if await self.inspect_volume(driver, name, soon=True) is not None:
                    found.append(driver)

        awake = await self._plugins.names(VOLUME_DRIVER, awake=True)
        await gather_or_cancel(ask(driver) for driver in awake)
        return min(found, default="")

    async def list_volumes(self) -> tuple[dict[str, tuple[DriverVolumeInfo, ...]], tuple[str, ...]]:
        """Return the volumes of each driver, and the errors of drivers that could not list them."""
        found: dict[str, tuple[DriverVolumeInfo, ...]] = {}
        troubles: list[str] = []

        async def ask(driver: str) -> None:
            try:
                answer = await self._ask(driver, "List", {}, _ListResponse, _PROBE_S)
                await self.scope(driver)
            except ShoalError as error:
                troubles.append(f"list: {error}")
            else:
                found[driver] = answer.volumes or ()

        await gather_or_cancel(ask(driver) for driver in await self.names())
        return found, tuple(sorted(troubles))

    async def scope(self, driver: str) -> str:
        """Return "global" if a volume of the driver is the same on all nodes, else "local"."""
        if driver not in self._scopes:
            try:
                said = await self._ask(driver, "Capabilities", {}, _Capabilities, _PROBE_S)
            except PluginError:  # drivers need not have this method
                said = _Capabilities()
            scope = said.capabilities.scope if said.capabilities is not None else ""
            self._scopes[driver] = "global" if scope == "global" else "local"
        return self._scopes[driver]

    async def remove_volume(self, driver: str, name: str) -> None:
        """Let the driver remove a volume.

        Raises PluginError if the driver refuses, and may still have the volume.
        """
        try:
            await self._ask(driver, "Remove", {"Name": name}, _EmptyResponse, _MOUNT_S)
        except PluginError:
            if await self.inspect_volume(driver, name) is not None:
                raise
            # `inspect_volume` cannot tell a missing volume from a failure of the driver's storage.
            listed = await self._ask(driver, "List", {}, _ListResponse, _ASK_S)
            if any(volume.name == name for volume in listed.volumes or ()):
                raise

    async def _ask(
        self,
        driver: str,
        method: str,
        arguments: Mapping[str, object],
        answer: type[T],
        deadline_s: float,
    ) -> T:
        method = f"{VOLUME_DRIVER}.{method}"
        # Callers with a short deadline do not want to wait until a missing driver starts.
        wait = deadline_s > _PROBE_S
        return await self._plugins.call(
            driver, VOLUME_DRIVER, method, arguments, answer, deadline_s, wait=wait
        )

    # --- what is mounted

    def as_mount_source(self, driver: str, name: str) -> MountSource:
        return _Volume(self, driver, name)

    async def mount_volume(self, driver: str, name: str, place: Path, held: bool) -> None:
        """Let the driver mount the volume, and make a bind mount of it at `place`.

        `held`: containers use the volume, so the driver has already mounted it. Only the bind mount
        is made again.
        """
        # If the driver does not run, this request fails sooner than a request to mount.
        told = await self.inspect_volume(driver, name)
        if held:
            where = (told.mountpoint if told is not None else "") or ""
            await _bind(driver, where, place, self._ours)
            return
        try:
            # An earlier try may have mounted the volume. `unmount_volume` would also remove the
            # link that keeps the new mount out of the state directory.
            await self._unmount(driver, name, place)
        except PluginError:
            await run_in_thread_shielded(delete_mount_id, place)
        asked = {"Name": name, "ID": self._ids.new_hex()}
        await run_in_thread_shielded(_write, place.with_name(_MARK), asked["ID"])
        try:
            said = await self._ask(driver, "Mount", asked, _MountResponse, _MOUNT_S)
        except PluginError:
            await run_in_thread_shielded(delete_mount_id, place)
            raise
        try:
            await _bind(driver, said.mountpoint or "", place, self._ours)
        except BaseException:
            await self.unmount_volume(driver, name, place)
            raise

    async def unmount_volume(self, driver: str, name: str, place: Path) -> None:
        """Undo `mount_volume`, even if that failed in the middle.

        Safe to repeat. Raises PluginError, OSError.
        """
        await run_in_thread_shielded(mount.detach, place)
        await self._unmount(driver, name, place)

    async def _unmount(self, driver: str, name: str, place: Path) -> None:
        if id := await read_in_thread(read_mount_id, place):
            await self._ask(driver, "Unmount", {"Name": name, "ID": id}, _EmptyResponse, _MOUNT_S)
            await run_in_thread_shielded(delete_mount_id, place)


def read_mount_id(place: Path) -> str:
    """Return the stored id of the driver's mount at `place`; "" if there is none.

    If the file with the id is corrupt, it is renamed. This function blocks: call it in a thread.
    """
    mark = place.with_name(_MARK)
    try:
        id = mark.read_bytes()
    except FileNotFoundError:
        return ""
    if id and not _ID.match(id):
        remedy = "The volume's driver may keep it mounted until that driver is restarted."
        state_files.quarantine(mark, "it holds no id", remedy)
        return ""
    return id.decode()


def delete_mount_id(place: Path) -> None:
    """Delete the stored id of the driver's mount at `place`.

    Call this if the driver has no such mount, or refuses to remove it. This function blocks: call
    it in a thread.
    """
    place.with_name(_MARK).unlink(missing_ok=True)


def _write(path: Path, text: str) -> None:
    """Write and sync the id of a driver's mount.

    The id must survive a power cut, because the driver's disk may still be attached to this node.
    """
    with path.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


async def _bind(driver: str, said: str, place: Path, ours: Sequence[Path]) -> None:
    """Make a bind mount of a driver's volume at `place`. Raises Unavailable.

    `said` is the directory in which the driver has mounted the volume. A child process makes the
    bind mount, because it can be killed if the directory's file system does not answer.
    """
    told = f"volume driver {driver!r} has mounted the volume at {said[:200]!r}"
    if not said.startswith("/") or "\0" in said:
        raise Unavailable(f"{told}, which is not an absolute path")
    try:
        failure = await run_in_process(mount.attach_directory, said, str(place), [*map(str, ours)])
    except Unavailable as error:
        raise Unavailable(f"{told}, which cannot be used: {error}") from error
    if failure is not None:
        raise Unavailable(f"{told}, which cannot be used: {failure.text}")


class _Volume:
    """A volume of a driver, in the form that `MountRefs` uses."""

    def __init__(self, drivers: PluginDrivers, driver: str, name: str) -> None:
        self._drivers = drivers
        self._driver = driver
        self._name = name

    async def mount_volume(self, place: Path, *, held: bool) -> None:
        await self._drivers.mount_volume(self._driver, self._name, place, held)

    async def unmount_volume(self, place: Path) -> None:
        await self._drivers.unmount_volume(self._driver, self._name, place)


async def retry(work: Callable[[], Awaitable[None]], what: str, wanted: Callable[[], bool]) -> bool:
    """Repeat `work` until it succeeds, or `wanted` returns False. Then return True.

    Return False if the driver has refused the work _REFUSALS times.
    """
    backoff, refusals, is_told = Backoff(_FIRST_WAIT_S, _WAIT_MAX_S), 0, False
    while True:
        try:
            await work()
        except (ShoalError, OSError) as error:
            refusals += isinstance(error, PluginError)
            if refusals == _REFUSALS:
                _log.error("cannot %s: %s", what, error)
                return False
            if not is_told:
                _log.warning("cannot %s yet: %s", what, error)
                is_told = True
        else:
            return True
        await asyncio.sleep(backoff.next_delay_s())
        if not wanted():
            return True
