"""Keeps volumes mounted while containers or the daemon use them.

Whether a volume is mounted is read from the kernel each time. If a daemon dies, its mounts remain.
The next daemon keeps the mounts that running containers need, and removes all other mounts.
"""

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
from functools import partial
from pathlib import Path
from typing import Protocol
from weakref import WeakValueDictionary

from common.asyncio_tasks import read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.errors import Invalid, ShoalError, Unavailable
from common.to_process import run_in_process
from worker.volumes import local_driver_options, mount
from worker.volumes.local_driver_options import MountSpec
from worker.volumes.mount import MountFailure, is_managed_symlink
from worker.volumes.stale_mounts import remove_stale_mounts

_LOST = "mounted.lost"
_RESOLVE_S = 5.0
ANSWER_S = 20.0  # the directory of a bind mount must answer within this many seconds
_PASSING = {
    errno.ETIMEDOUT, errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH,
    errno.ENETDOWN, errno.EAGAIN, errno.EBUSY,
}  # fmt: skip


class MountSource(Protocol):
    """The interface of objects that can be mounted as a volume."""

    async def mount_volume(self, place: Path, *, held: bool) -> None:
        """Mount the volume at `place`. Raises Invalid, or Unavailable if another try may succeed.

        `held`: whether the volume has other users, and only its mount at `place` is missing.
        """
        ...

    async def unmount_volume(self, place: Path) -> None:
        """Unmount the volume, if it is mounted. Raises OSError, ShoalError."""
        ...


class MountRefs:
    """Records the users of each volume.

    A user is the id of a container, or a name for an operation of the daemon.
    """

    def __init__(self, mounts: Path | None = None) -> None:
        """Prepare the lists of users.

        `mounts` is the directory in which volumes are mounted (see `mount.mounts_directory`). If
        it is None, each volume is mounted in its own directory.
        """
        self._mounts = mounts
        self._holders: dict[str, set[str]] = {}
        self._lost: set[str] = set()  # volumes whose broken mount is removed, but not replaced yet
        self._complete = False  # whether all present users of volumes are recorded
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def add_holder(self, name: str, holder: str) -> None:
        """Record that `holder` uses the volume, without mounting it."""
        self._holders.setdefault(name, set()).add(holder)

    async def acquire(self, name: str, holder: str, content: MountSource, place: Path) -> None:
        """Record `holder` as a user of the volume, and mount it if necessary.

        If nothing is mounted at `place`, `content` is mounted there. Raises the errors of
        `content.attach`.
        """
        async with self._locks.setdefault(name, asyncio.Lock()):
            lost = place.with_name(_LOST)  # tells the next daemon
            # If a driver serves the files itself and was restarted, its earlier mount is broken.
            if await remove_stale_mounts(await read_in_thread(mount.mount_point, place)):
                self._lost.add(name)
                with contextlib.suppress(OSError):
                    await run_in_thread_shielded(lost.touch)
            if not await read_in_thread(mount.is_mounted, place):
                if await read_in_thread(lost.exists):
                    self._lost.add(name)
                if self._mounts is not None:
                    await run_in_thread_shielded(mount.replace_with_symlink, place, self._mounts)
                others = self._holders.get(name, set()) - {holder}
                await content.mount_volume(place, held=bool(others) and name not in self._lost)
            if name in self._lost:
                with contextlib.suppress(OSError):
                    await run_in_thread_shielded(lost.unlink)
            self._lost.discard(name)
            self.add_holder(name, holder)

    def release(self, name: str, holder: str) -> None:
        """Record that `holder` does not need the volume any more.

        Call `unmount_unused` next. Safe to repeat.
        """
        self._holders.get(name, set()).discard(holder)
        if not self._holders.get(name):
            self._holders.pop(name, None)

    async def unmount_unused(self, name: str, content: MountSource, place: Path) -> None:
        """Unmount the volume if it has no users. Does nothing before `allow_unmounts` was called.

        Safe to repeat. Raises the errors of `content.detach`.
        """
        async with self._locks.setdefault(name, asyncio.Lock()):
            if self._complete and not self._holders.get(name):
                await content.unmount_volume(place)

    async def migrate_legacy_mount(self, name: str, content: MountSource, place: Path) -> None:
        """Move a mount out of the state directory.

        So a user who deletes the state directory does not delete the mounted files. Running
        containers keep their old mounts. Raises the errors of `content`.
        """
        async with self._locks.setdefault(name, asyncio.Lock()):
            is_there = await read_in_thread(mount.is_mounted, place)
            if (
                self._mounts is None
                or not is_there
                or await read_in_thread(is_managed_symlink, place)
            ):
                return
            await content.unmount_volume(place)
            await run_in_thread_shielded(mount.replace_with_symlink, place, self._mounts)
            await content.mount_volume(place, held=True)

    def holders(self, name: str) -> frozenset[str]:
        """Return the present users of the volume."""
        return frozenset(self._holders.get(name, ()))

    def allow_unmounts(self) -> None:
        """Allow unmounting from now on, because all users of volumes are recorded."""
        self._complete = True


class LocalMount:
    """The mount of a local volume that has options."""

    def __init__(self, name: str, wanted: MountSpec) -> None:
        self._name = name
        self._wanted = wanted

    @property
    def is_bind(self) -> bool:
        """Whether this is a bind mount of a directory of this machine."""
        return self._wanted.type == "bind"

    async def mount_volume(self, place: Path, *, held: bool) -> None:
        if self.is_bind:
            await self._check_answer()
        failure = await _attach(await _resolved(self._wanted), str(place))
        if failure is not None:
            raise _error(self._name, self._wanted, failure)

    async def _check_answer(self) -> None:
        """Raise Unavailable if the directory to mount does not answer, because its server hangs."""
        device = self._wanted.device
        try:
            async with asyncio.timeout(ANSWER_S):
                await run_in_own_thread(partial(os.path.exists, device))
        except TimeoutError:
            raise Unavailable(
                f"failed to mount local volume {self._name}: {device} has not answered for "
                f"{ANSWER_S:g} s; check the file server or the disk that it is on"
            ) from None

    async def unmount_volume(self, place: Path) -> None:
        await run_in_thread_shielded(mount.detach, place)


async def _attach(wanted: MountSpec, place: str) -> MountFailure | None:
    """Mount a volume. If this may hang, use a child process, which can be killed."""
    if wanted.is_quick_to_mount:
        return await run_in_thread_shielded(mount.attach, wanted, place)
    return await run_in_process(mount.attach, wanted, place)


async def _resolved(wanted: MountSpec) -> MountSpec:
    """Return `wanted` with the IP address of its server instead of the server's name."""
    name = wanted.server_address
    if not name or _is_address(name):
        return wanted
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(_RESOLVE_S):
            found = await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, TimeoutError) as error:
        raise Unavailable(f"cannot resolve {name}, the name of the volume's server") from error
    found.sort(key=lambda one: one[0] != socket.AF_INET)  # exports often admit only IPv4 clients
    return local_driver_options.with_server_address(wanted, str(found[0][4][0]))


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _error(name: str, wanted: MountSpec, failure: MountFailure) -> ShoalError:
    kind = Unavailable if failure.errno in _PASSING else Invalid
    return kind(
        f"failed to mount local volume {name}: {wanted.type} {wanted.device}: {failure.text}; its "
        "options are wrong (see `volume inspect`) or the machine lacks what they name"
    )
