"""Reads files from the disk itself instead of the page cache, and writes at an offset.

Call these functions in a thread: they block.
"""

import os
from pathlib import Path


def read_uncached(path: Path) -> bytes:
    """Return the content of `path` as it is on disk, not in the page cache.

    First, the file is synced, because a killed process may have left writes that are only in the
    page cache. Then the file is dropped from the page cache, because after a failed sync, the cache
    can contain data that is not on the disk.
    """
    handle = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.fsync(handle)
        os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
        with os.fdopen(os.dup(handle), "rb") as file:
            return file.read()
    finally:
        os.close(handle)


def write_at(handle: int, data: bytes, offset: int) -> None:
    """Write all of `data` at `offset`."""
    view = memoryview(data)
    while view:
        written = os.pwrite(handle, view, offset)
        view, offset = view[written:], offset + written
