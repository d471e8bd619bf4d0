"""Holds back some bytes and inodes of a disk, for a database whose disk has run full."""

import contextlib
import os
from pathlib import Path
from typing import BinaryIO

from common.disk.disk_space import DiskSpace
from common.disk.remove_tree import remove_tree

BYTES_MAX = 256 << 20
FILES_MAX = 200
_NEEDED_BELOW = 10 << 30  # more free space than this does not vanish between two looks
_BYTES = "bytes"
_CHUNK = 1 << 20


class Ballast:
    """Files without contents, in a directory of their own. Call the methods in a thread."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.exists = False

    def open(self) -> None:
        self.exists = self._directory.exists()

    def is_wanted(self, room: DiskSpace) -> bool:
        """Whether the ballast is missing, and the disk can both spare and need it."""
        can_spare = room.free > 3 * room.reserved_bytes
        return not self.exists and can_spare and room.free < _NEEDED_BELOW

    def create(self, room: DiskSpace) -> None:
        """Allocate the files. A part of them is better than none, so errors are ignored."""
        self.exists = True
        with contextlib.suppress(OSError):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            with (self._directory / _BYTES).open("wb") as file:
                _allocate(file, min(room.reserved_bytes // 2, BYTES_MAX))
            for number in range(min(room.reserved_files // 2, FILES_MAX)):
                (self._directory / str(number)).touch()

    def release(self) -> None:
        remove_tree(self._directory)
        self.exists = False


def _allocate(file: BinaryIO, size: int) -> None:
    os.posix_fallocate(file.fileno(), 0, size)
    if os.fstat(file.fileno()).st_blocks * 512 < size // 2:
        # ZFS has made a sparse file, and it would compress zeros.
        for _ in range(size // _CHUNK):
            file.write(os.urandom(_CHUNK))
