"""Tells whether a disk is nearly full, which files use the space, and how to free some of it."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from common.disk.disk_usage import disk_usage

GIB = 1 << 30
# A disk is nearly full if less than 1/10 of it, and less than LOW_BYTES, is free
LOW_SHARE = 10
LOW_BYTES = 20 * GIB
# A disk is also nearly full if fewer than 1/20 of its inodes, and fewer than LOW_FILES, are free
LOW_FILES_SHARE = 20
LOW_FILES = 200_000
_NAMED = 3  # maximum number of kinds of files in one message
_SMALL = 50_000_000  # messages do not mention kinds of files that use fewer bytes


class _Kind(NamedTuple):
    """A kind of files that Shoal stores in one directory under the state directory."""

    name: str
    command: str = ""  # command that removes or lists unused files of this kind
    does: str = ""  # description of the command


_KINDS = {
    "images": _Kind("images", "shoal image prune --all", "removes those that no container uses"),
    "containers": _Kind(
        "containers and their logs", "shoal container prune", "removes stopped ones"
    ),
    "volumes": _Kind(
        "volumes", "shoal volume ls --filter dangling=true", "lists those that nobody uses"
    ),
    "builds": _Kind("caches of builds"),
    "backups": _Kind("backups of the cluster"),
    "swarm": _Kind("the cluster's log"),
}


class Room(NamedTuple):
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
        return self.free < min(self.total // LOW_SHARE, LOW_BYTES) or self.lacks_files

    @property
    def lacks_files(self) -> bool:
        """Whether only a few more files can be created, even if there are many free bytes."""
        return self.free_files < min(self.files // LOW_FILES_SHARE, LOW_FILES)


def read_room(directory: Path) -> Room:
    """Return the size and free space of the file system with `directory`. Raises OSError."""
    found = os.statvfs(directory)
    unit = found.f_frsize
    return Room(found.f_blocks * unit, found.f_bavail * unit, found.f_files, found.f_favail)


def sizes(state_dir: Path, place: Path) -> dict[str, int]:
    """Return the size in bytes of each kind of files in `state_dir`.

    Kinds of files on another disk than `place` are left out. Raises OSError. Call it in a thread:
    it reads the size of every file.
    """
    disk = place.stat().st_dev
    directories = {name: (state_dir / name).resolve() for name in _KINDS}
    return {
        name: disk_usage(directory, holes=False)
        for name, directory in directories.items()
        if directory.is_dir() and directory.stat().st_dev == disk
    }


def largest(sizes: Mapping[str, int]) -> str:
    """Return a text with the largest kinds of files, such as "images 12.1 GB, volumes 3.0 GB"."""
    named = _by_size(sizes)[:_NAMED]
    return ", ".join(f"{_KINDS[name].name} {_text(sizes[name])}" for name in named)


def remedy(sizes: Mapping[str, int]) -> str:
    """Return the command that removes or lists unused files of the largest kind that has one.

    Return "" if there is none.
    """
    return next((_KINDS[name].command for name in _by_size(sizes) if _KINDS[name].command), "")


def warning(directory: Path, room: Room, sizes: Mapping[str, int]) -> str:
    """Return a warning: what is nearly used up, which files are the largest, and what to do."""
    left = f"{_text(room.free)} are free"
    if room.lacks_files:
        left = f"only {room.free_files} more files fit"
    text = f"the disk of {directory} is nearly full: {left}"
    if taken := largest(sizes):
        text += f"; Shoal has there: {taken}"
    for name in _by_size(sizes):
        if command := _KINDS[name].command:
            return f"{text}; `{command}` on this node {_KINDS[name].does}"
    others = "" if taken else "other programs fill it: "
    return f"{text}; {others}look with `du -xhd1 $(stat -c %m {directory}) | sort -h`"


def _text(size: int) -> str:
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{size / 1e6:.0f} MB"


def _by_size(sizes: Mapping[str, int]) -> list[str]:
    """Return the kinds of files that use at least _SMALL bytes, the largest first."""
    found = [name for name in _KINDS if sizes.get(name, 0) >= max(_SMALL, 1)]
    return sorted(found, key=lambda name: -sizes[name])
