"""Tells whether a container is locked out of a file, as by the task that it replaces."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

_PROC = Path("/proc")


def is_locked_out(pid: int) -> bool:
    """Whether the container of process `pid` needs a file lock that another program holds.

    It either waits in the kernel, or keeps the file open between its tries. This function blocks,
    and raises OSError if the process has ended.
    """
    members = set(_members(pid))
    # A line is such as "1: FLOCK ADVISORY WRITE 948 fe:00:8814678 0 EOF". A waiter's has "->".
    locks = [line.split() for line in (_PROC / "locks").read_text().splitlines()]
    awaited = {lock[-3] for lock in locks if lock[1] == "->" and lock[-4] in members}
    # Programs that share a file, as with SQLite, lock only parts of it.
    exclusive = {lock[-3] for lock in locks if lock[3] == "WRITE" and lock[-2:] == ["0", "EOF"]}
    own: set[str] = set()
    for member in members:
        for file, held in _open_files(member):
            own |= held
            if file in exclusive:
                awaited.add(file)
    return bool(awaited - own)


def _members(pid: int) -> Iterator[str]:
    """Yield the processes in the mount namespace of `pid`, which containers never share."""
    namespace = (_PROC / str(pid) / "ns/mnt").readlink()
    for process in _PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if (process / "ns/mnt").readlink() == namespace:
                yield process.name


def _open_files(pid: str) -> Iterator[tuple[str, set[str]]]:
    """Yield each descriptor's file, and the files of its locks, as /proc/locks names them."""
    with contextlib.suppress(OSError):  # it has ended
        for link in (_PROC / pid / "fd").iterdir():
            with contextlib.suppress(OSError):  # it is closed
                stat = link.stat()
                lines = (_PROC / pid / "fdinfo" / link.name).read_text().splitlines()
                held = {line.split()[-3] for line in lines if line.startswith("lock:")}
                yield f"{os.major(stat.st_dev):02x}:{os.minor(stat.st_dev):02x}:{stat.st_ino}", held
