"""Keeps builds, pulls and loads out of the reserve of a disk (`common/disk/reserve.py`)."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, TypeVar

from common.asyncio_tasks import race, read_in_thread
from common.disk import disk_space
from common.disk.disk_space import DiskSpace
from common.disk.usage_breakdown import format_size
from common.errors import Unavailable
from common.waiting import at_most

LOOK_S = 0.1  # in this time, a fast disk takes a tenth of the largest reserve

T = TypeVar("T")
# Frees space on the disk of a directory, if that lacks room for a number of bytes.
MakeRoom = Callable[[Path, int], Coroutine[Any, Any, None]]


class DiskFull(Unavailable):
    """The disk is full. `missing` is the approximate number of bytes that should be freed."""

    missing = 1_000_000_000  # assumed if the number of bytes is unknown


async def free_nothing(directory: Path, size: int) -> None:
    """Stand in for the node's clean-up, where images are used without one."""


class ReserveGuard:
    """Asks for room before something is written, and refuses what would take the reserve."""

    def __init__(self, make_room: MakeRoom = free_nothing, *, is_for_task: bool = False) -> None:
        self.make_room = make_room
        self._is_for_task = is_for_task

    def for_task(self) -> "ReserveGuard":
        """Return a guard that gives up half of the reserve, so that a service gets its task."""
        return ReserveGuard(self.make_room, is_for_task=True)

    def _lacks_room(self, room: DiskSpace, size: int = 0) -> bool:
        granted = room.reserved_bytes // 2 if self._is_for_task else 0
        return room._replace(free=room.free + granted - size).is_full

    async def require(self, directory: Path, what: str, least: int = 0, likely: int = 0) -> None:
        """Make room for `likely` bytes. Raise DiskFull unless `least` fit above the reserve."""
        await self.make_room(directory, max(least, likely))
        room = await read_in_thread(disk_space.read_disk_space, directory)
        if self._lacks_room(room, least):
            error = _no_room(directory, room, what, least)
            error.missing = max(least, likely) + room.reserved_bytes - room.free
            raise error

    async def run(self, work: Coroutine[Any, Any, T], directories: Sequence[Path], what: str) -> T:
        """Return the result of `work`. If a disk gets full, cancel it, and raise DiskFull."""
        watch = self._watch(directories, what)
        async with race(work, watch, cancel_once=True, name=what) as (working, watching):
            if not working.done():
                watching.result()
            return working.result()

    async def _watch(self, directories: Sequence[Path], what: str) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            for directory in directories:
                with contextlib.suppress(OSError):  # the work reports a disk that fails
                    await self._check(directory, what)

    async def _check(self, directory: Path, what: str) -> None:
        if not self._lacks_room(await read_in_thread(disk_space.read_disk_space, directory)):
            return
        async with at_most(2 * LOOK_S):  # the work goes on writing meanwhile
            await self.make_room(directory, 0)
        room = await read_in_thread(disk_space.read_disk_space, directory)
        if self._lacks_room(room):
            raise _no_room(directory, room, what, 0)


def _no_room(directory: Path, room: DiskSpace, what: str, needed: int) -> DiskFull:
    kept = format_size(room.reserved_bytes)
    if room.free_files < room.reserved_files:
        kept = f"{room.reserved_files} inodes"
    need = f", which needs {format_size(needed)} of {format_size(room.free)} free" if needed else ""
    return DiskFull(
        f"no space left on the disk of {directory}: it has no room for {what}{need}; its last "
        f"{kept} are kept for volumes and the cluster's log. `shoal system df` shows what uses it"
    )
