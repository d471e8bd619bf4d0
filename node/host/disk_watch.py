"""Warns before a disk with Shoal's files is full."""

import asyncio
import logging
import os
from pathlib import Path

from common.disk import disk_room
from common.disk.disk_room import Room

CHECK_S = 60.0  # time between two checks of the free space
COUNT_S = 3600.0  # time between two measurements of all directories, while a disk is nearly full

log = logging.getLogger(__name__)


class DiskWatch:
    """Checks the free space on the disks that hold `state_dir` and its directories.

    A directory under `state_dir` may be on a disk of its own.
    """

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._counted = -COUNT_S  # time of the last measurement, by the event loop's clock
        self._low: frozenset[Path] = frozenset()
        self.warnings: tuple[str, ...] = ()  # one text for each disk that is nearly full

    async def run(self) -> None:
        """Check the free space regularly, until cancelled."""
        while True:
            try:
                await self.check()
            except OSError as error:
                log.warning("cannot see how full the disk of %s is: %s", self._state_dir, error)
            await asyncio.sleep(CHECK_S)

    async def check(self) -> None:
        """Check the free space. Raises OSError.

        Updates and logs `warnings` when the set of nearly full disks has changed. While a disk is
        nearly full, this also happens every `COUNT_S` seconds.
        """
        rooms = await asyncio.to_thread(_rooms, self._state_dir)
        low = frozenset(directory for directory, room in rooms.items() if room.is_low)
        now = asyncio.get_running_loop().time()
        # Change the warnings rarely, because each change is sent to the managers.
        if low == self._low and (not low or now - self._counted < COUNT_S):
            return
        warnings = []
        for directory in sorted(low):
            sizes = await asyncio.to_thread(disk_room.sizes, self._state_dir, directory)
            warnings.append(disk_room.warning(directory, rooms[directory], sizes))
        self.warnings = tuple(warnings)
        self._low, self._counted = low, now
        for line in self.warnings:
            log.warning("%s", line)


def _rooms(state_dir: Path) -> dict[Path, Room]:
    """Return the free space of the disks that hold `state_dir` and the directories in it.

    The key is a directory on the disk. Raises OSError. Call it in a thread: it blocks.
    """
    found = {os.stat(state_dir).st_dev: state_dir}
    for entry in sorted(os.scandir(state_dir), key=lambda entry: entry.name):
        if entry.is_dir(follow_symlinks=True):
            found.setdefault(os.stat(entry.path).st_dev, Path(entry.path))
    return {directory: disk_room.read_room(directory) for directory in found.values()}
