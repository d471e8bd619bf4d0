"""Reads the kernel's list of mounts: /proc/self/mountinfo, see proc_pid_mountinfo(5)."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

_TABLE = Path("/proc/self/mountinfo")
_OCTAL = re.compile(rb"\\([0-7]{3})")


class MountEntry(NamedTuple):
    """One mount, in this process's mount namespace."""

    point: str  # path of the mount; it need not be UTF-8, so encode it with os.fsencode
    root: str  # the directory of the file system that is mounted: "/" except for bind mounts
    kind: str  # type of the file system
    propagation: frozenset[str]  # such as "shared" and "master"; empty: private


def read_mounts(table: Path = _TABLE) -> list[MountEntry]:
    """Return all mounts. A later mount hides earlier ones at the same path."""
    return parse_mountinfo(table.read_bytes())


def parse_mountinfo(table: bytes) -> list[MountEntry]:
    """Read the text of /proc/self/mountinfo. Does no I/O.

    Paths can contain any bytes. The kernel writes spaces, tabs, line feeds and backslashes as octal
    numbers.
    """
    found = []
    for line in filter(None, table.split(b"\n")):
        words = line.split(b" ")
        end = words.index(b"-", 6, -1)  # the type of the file system follows
        root, point = (
            os.fsdecode(_OCTAL.sub(lambda match: bytes([int(match[1], 8)]), word))
            for word in words[3:5]
        )
        propagation = frozenset(word.partition(b":")[0].decode() for word in words[6:end])
        found.append(MountEntry(point, root, words[end + 1].decode(), propagation))
    return found


def find_containing_mount(path: str, mounts: Iterable[MountEntry]) -> MountEntry | None:
    """Return the mount that contains `path`, which must be absolute and without links."""
    best = None
    for entry in mounts:
        inside = f"{path}/".startswith(f"{entry.point.rstrip('/')}/")
        if inside and (best is None or len(entry.point) >= len(best.point)):
            best = entry
    return best
