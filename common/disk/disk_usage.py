"""Measures the disk space that a directory uses. Call it in a thread: it blocks."""

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

OPEN_MAX = (
    1000  # maximum number of open directories; directories that would need more are not measured
)


class DirectoryUsage(NamedTuple):
    """What `measure_directory` has found."""

    size: int  # in bytes
    changed_at: float  # newest modification time of a file, since 1970; 0: there is no file
    allocated: int = 0  # bytes of the blocks that the files take


def disk_usage(directory: Path, *, holes: bool = True) -> int:
    """Return the total size in bytes of all files under `directory`, or 0 if it is missing.

    A file with several hard links counts once. If `holes` is false, the unallocated parts of sparse
    files do not count.
    """
    return measure_directory(directory, holes=holes).size


def measure_directory(directory: Path, *, holes: bool = True) -> DirectoryUsage:
    """Return the size of `disk_usage`, and from the same walk the time of the last change."""
    total, allocated, changed_at, seen = 0, 0, 0.0, set[tuple[int, int]]()
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        for info in _files(directory):
            changed_at = max(changed_at, info.st_mtime)
            if stat.S_ISREG(info.st_mode) and (info.st_dev, info.st_ino) not in seen:
                seen.add((info.st_dev, info.st_ino))
                total += info.st_size if holes else min(info.st_size, info.st_blocks * 512)
                allocated += info.st_blocks * 512
    return DirectoryUsage(total, changed_at, allocated)


def _files(top: Path) -> Iterator[os.stat_result]:
    """Yield the status of everything under `top` except directories.

    This does not recurse, because containers can nest more directories than Python's recursion
    allows.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY
    # Open directories, each with the names of the directories in it that are not read yet.
    unread = [(os.open(top, flags), ["."])]
    try:
        while unread:
            outer, names = unread[-1]
            try:
                here = os.open(names.pop(), flags | os.O_NOFOLLOW, dir_fd=outer)
            except OSError:  # for example, the directory was deleted meanwhile
                here = -1
            if not names:
                os.close(unread.pop()[0])
            if here < 0:
                continue
            unread.append((here, below := list[str]()))
            with os.scandir(here) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        with contextlib.suppress(FileNotFoundError):  # it was deleted meanwhile
                            yield entry.stat(follow_symlinks=False)
                    elif len(unread) < OPEN_MAX:
                        below.append(entry.name)
            if not below:
                os.close(unread.pop()[0])
    finally:
        for directory, _ in unread:
            os.close(directory)
