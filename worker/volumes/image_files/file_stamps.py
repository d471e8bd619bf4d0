"""Tells from their metadata that files are as they were. Its functions block.

A stamp is a hash of a file's place, size and times. No program can set the time of the last change.
"""

import os
import stat
from collections.abc import Iterator

from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_access import VolumeAccess


def stamp(directory: str, name: str, info: os.stat_result) -> int:
    return hash((directory, name, info.st_ino, info.st_size, info.st_ctime_ns, info.st_mtime_ns))


def may_hide_write(info: os.stat_result) -> bool:
    """Say whether a file's last change was a write. A further one need not change its stamp.

    Times are coarse, and only the first write to a mapped page sets them.
    """
    return info.st_mtime_ns == info.st_ctime_ns and stat.S_ISREG(info.st_mode)


def read_all(volume: VolumeAccess) -> set[int]:
    return {stamp(directory, name, info) for directory, name, info in _walk(volume)}


def count_known(volume: VolumeAccess, known: set[int], *, is_final: bool) -> int | None:
    """Return the number of paths, or None at the first one whose stamp is not `known`."""
    count = 0
    for directory, name, info in _walk(volume):
        if stamp(directory, name, info) not in known or (is_final and may_hide_write(info)):
            return None
        count += 1
    return count


def _walk(volume: VolumeAccess) -> Iterator[tuple[str, str, os.stat_result]]:
    directories = [""]
    while directories:
        directory = directories.pop()
        with volume.open(directory, stat.S_IFDIR) as fd:
            if fd is None:
                continue
            with os.scandir(fd) as children:
                for child in children:
                    info = child.stat(follow_symlinks=False)
                    yield directory, child.name, info
                    if stat.S_ISDIR(info.st_mode):
                        directories.append(rules.join(directory, child.name))
