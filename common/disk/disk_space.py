"""Tells whether a disk is full or nearly full, and words the warning."""

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from common.disk import usage_breakdown
from common.disk.reserve import DISK_FULL, reserve_of
from common.disk.usage_breakdown import DiskConsumer, format_size

GIB = 1 << 30
# A disk is nearly full if less than 1/10 of it, and less than LOW_BYTES, is free
LOW_SHARE = 10
LOW_BYTES = 20 * GIB
# A disk is also nearly full if fewer than 1/20 of its inodes, and fewer than LOW_FILES, are free
LOW_FILES_SHARE = 20
LOW_FILES = 200_000


class DiskSpace(NamedTuple):
    """The space of a file system. `files` is its maximum number of files; 0 means no limit."""

    total: int  # size in bytes, including space that is reserved for root
    free: int
    files: int = 0
    free_files: int = 0

    @property
    def used_percent(self) -> float:
        return 100 * (1 - self.free / self.total) if self.total else 0.0

    @property
    def is_low(self) -> bool:
        """Whether the disk is nearly full."""
        return self.free < min(self.total // LOW_SHARE, LOW_BYTES) or self.is_low_on_inodes

    @property
    def reserved_bytes(self) -> int:
        """The number of bytes that logs, builds and pulls leave free."""
        return reserve_of(self.total)

    @property
    def reserved_files(self) -> int:
        """The number of inodes that builds and pulls leave free."""
        return min(self.files // LOW_FILES_SHARE, LOW_FILES) // 2

    @property
    def is_full(self) -> bool:
        """Whether only the reserve of bytes or of inodes is left."""
        return self.free < self.reserved_bytes or self.free_files < self.reserved_files

    @property
    def is_low_on_inodes(self) -> bool:
        """Whether only a few more files can be created, even if there are many free bytes."""
        return self.free_files < min(self.files // LOW_FILES_SHARE, LOW_FILES)


def read_disk_space(directory: Path) -> DiskSpace:
    """Return the size and free space of the file system with `directory`. Raises OSError."""
    found = os.statvfs(directory)
    unit = found.f_frsize
    return DiskSpace(found.f_blocks * unit, found.f_bavail * unit, found.f_files, found.f_favail)


def low_space_summary(directory: Path, room: DiskSpace) -> str:
    """Return the beginning of `low_space_warning`, for which no files have to be measured."""
    effect = ", so builds fail and logs are dropped" if room.is_full else ""
    return _state(directory, room) + effect


def low_volume_space_warning(point: Path, room: DiskSpace) -> str:
    """Return the warning for the disk at `point`, which has only volumes and bind mounts."""
    return (
        f"{_state(point, room)}; containers write there, to a volume or a bind mount; "
        f"look with `du -xhd1 {shlex.quote(str(point))} | sort -h`"
    )


def _state(directory: Path, room: DiskSpace) -> str:
    left = f"{format_size(room.free)} are free"
    if room.is_low_on_inodes:
        left = f"only {room.free_files} more files fit"
    if room.is_full:
        return f"{DISK_FULL}, that of {directory}: {left}"
    return f"the disk of {directory} is nearly full: {left}"


def low_space_warning(directory: Path, room: DiskSpace, found: list[DiskConsumer]) -> str:
    """Return a warning: what is used up, which files are the largest, and what to do."""
    parts = [low_space_summary(directory, room)]
    sizes = usage_breakdown.totals_by_kind(found)
    if taken := usage_breakdown.describe_largest(sizes):
        parts.append(f"Shoal has there: {taken}")
    if advice := usage_breakdown.cleanup_advice(found):
        parts.append(f"on that node, {advice}")
    others = room.total - room.free - sum(sizes.values())
    look = f"look with `du -xhd1 $(stat -c %m {directory}) | sort -h`"
    if others > max(sizes.values(), default=0):
        parts.append(f"other files take {format_size(others)}: {look}")
    elif not advice:
        parts.append(look)
    return "; ".join(parts)
