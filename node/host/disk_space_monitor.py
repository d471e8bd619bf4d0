"""Warns before a disk with Shoal's files, or with data of containers, is full."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.disk import disk_space, local_disks, usage_breakdown
from common.disk.disk_space import DiskSpace

CHECK_S = 10.0  # time between two checks of the free space
COUNT_S = 3600.0  # time between two measurements of all directories, while a disk is nearly full
_MEASURE_S = 5.0  # how long a warning waits to name the largest files
_NOISE = 1 << 20  # bytes; a smaller change of the free space is no news
_NOISE_FILES = 100  # the same for free inodes

log = logging.getLogger(__name__)


class DiskSpaceMonitor:
    """Checks the free space on the disks that hold `state_dir` and its directories.

    A directory under `state_dir` may be on a disk of its own.
    """

    def __init__(
        self,
        state_dir: Path,
        names: Callable[[], Mapping[str, str]] = dict,
        written: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """`names` returns the names of the containers by their ids.

        `written` returns the paths to which containers write. Their local disks are checked, too.
        """
        self._written = written
        self._names = names
        self._state_dir = state_dir
        self._counted = -COUNT_S  # time of the last measurement, by the event loop's clock
        self._low: dict[Path, DiskSpace] = {}  # the nearly full disks, as they were then
        self.directories: tuple[Path, ...] = ()  # one on each disk that is checked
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

        Updates and logs `warnings` when the set of nearly full disks has changed, or their free
        space has changed much. While a disk is nearly full, this also happens every `COUNT_S`
        seconds.
        """
        own, others = await read_in_thread(_rooms, self._state_dir, self._written())
        self.directories = (*own, *others)
        low = {directory: room for directory, room in (own | others).items() if room.is_low}
        now = asyncio.get_running_loop().time()
        # Change the warnings rarely, because each change is sent to the managers.
        before = self._low
        same = low.keys() == before.keys() and all(_is_like(before[at], low[at]) for at in low)
        if same and (not low or now - self._counted < COUNT_S):
            return
        of_state = sorted(low.keys() & own.keys())
        of_data = [
            disk_space.low_volume_space_warning(at, low[at])
            for at in sorted(low.keys() - own.keys())
        ]

        def warn_briefly() -> None:
            if not same:
                self.warnings = (
                    *(disk_space.low_space_summary(at, low[at]) for at in of_state),
                    *of_data,
                )

        # It takes minutes to measure millions of files, and the warning must not wait for that.
        late = asyncio.get_running_loop().call_later(_MEASURE_S, warn_briefly)
        warnings = []
        try:
            for directory in of_state:
                found = await read_in_thread(
                    usage_breakdown.measure, self._state_dir, directory, self._names()
                )
                warnings.append(disk_space.low_space_warning(directory, low[directory], found))
        finally:
            late.cancel()
        self.warnings = (*warnings, *of_data)
        self._low, self._counted = low, now
        for line in self.warnings:
            log.warning("%s", line)


def _is_like(before: DiskSpace, now: DiskSpace) -> bool:
    """Whether the warning for `before` still holds.

    Logs stop at the edge of the reserve. So a full disk counts as full until it has clearly more.
    """
    if now.is_full and not before.is_full:
        return False
    counts_files = before.is_low_on_inodes or now.is_low_on_inodes
    if counts_files and not _is_near(before.free_files, now.free_files, _NOISE_FILES):
        return False
    return _is_near(before.free, now.free, _NOISE)


def _is_near(before: int, now: int, noise: int) -> bool:
    return before // 2 - noise <= now <= before * 5 // 4 + noise


def _rooms(
    state_dir: Path, written: Collection[str]
) -> tuple[dict[Path, DiskSpace], dict[Path, DiskSpace]]:
    """Return the free space of the disks of `state_dir`, and of the other disks of `written`.

    The key is a directory on the disk. Raises OSError. Call it in a thread: it blocks.
    """
    found = {os.stat(state_dir).st_dev: state_dir}
    for entry in sorted(os.scandir(state_dir), key=lambda entry: entry.name):
        if entry.is_dir(follow_symlinks=True):
            found.setdefault(os.stat(entry.path).st_dev, Path(entry.path))
    others = {}
    for device, point in local_disks.disks_for_paths(written).items():
        if device not in found:
            with contextlib.suppress(OSError):  # it was unmounted meanwhile
                others[point] = disk_space.read_disk_space(point)
    return {
        directory: disk_space.read_disk_space(directory) for directory in found.values()
    }, others
