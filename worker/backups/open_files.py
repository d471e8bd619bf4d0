"""Finds the files that processes can write to. Its functions block: call them in a thread."""

import contextlib
import os
import stat
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class FilesInUse(NamedTuple):
    """The files that were in use at a time, as the keys of `inode_key`."""

    at_ns: int  # when the search began
    opened: set[int]  # open for writing
    mapped: set[int]  # mapped shared and writable; such a file can change and keep its times

    def has_files_on(self, device: int) -> bool:
        return any(key >> 64 == device for key in self.opened | self.mapped)


def inode_key(info: os.stat_result) -> int:
    """Return the device and inode as one number, which hard links share."""
    return info.st_dev << 64 | info.st_ino


def files_in_use(pids: Iterable[int]) -> FilesInUse:
    """Return the files that the processes `pids` can write to. Raises OSError."""
    found = FilesInUse(time.time_ns(), set(), set())
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
            _add_mapped(pid, found.mapped)
            _add_opened(pid, found.opened)
    return found


def _add_mapped(pid: int, keys: set[int]) -> None:
    for line in Path(f"/proc/{pid}/maps").read_bytes().split(b"\n")[:-1]:
        addresses, access, _, device, inode = line.split(maxsplit=5)[:5]
        if access[1::2] != b"ws":
            continue
        begin, end = (int(part, 16) for part in addresses.split(b"-"))
        try:  # on Btrfs, the device in `maps` is not the one that `stat` returns
            keys.add(inode_key(os.stat(f"/proc/{pid}/map_files/{begin:x}-{end:x}")))
        except OSError:  # the mapping has changed, or this daemon is in a user namespace
            keys.add(os.makedev(*(int(part, 16) for part in device.split(b":"))) << 64 | int(inode))


def _add_opened(pid: int, keys: set[int]) -> None:
    for name in os.listdir(f"/proc/{pid}/fd"):
        path = f"/proc/{pid}/fd/{name}"
        with contextlib.suppress(OSError):  # the file was closed
            is_writable = os.lstat(path).st_mode & stat.S_IWUSR  # the link's mode tells that
            if is_writable and stat.S_ISREG((info := os.stat(path)).st_mode):
                keys.add(inode_key(info))
