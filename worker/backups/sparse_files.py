"""Notes the holes of a volume's files in the tags of its snapshot, for the restore.

restic stores holes as zeros, and 0.14 cannot restore them. Later versions can, but do not tell
beforehand how much room that saves. The functions block: use a thread.
"""

import collections
import contextlib
import datetime as dt
import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

import msgspec

from common.disk.disk_usage import measure_directory
from common.disk.streamed_files import data_ranges
from common.errors import Conflict

HOLES_MIN = 16 << 20  # in one file; smaller snapshots have no layout
FILES_MAX = 32  # each takes a run of restic
_GO_MODES = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}


class SparseLayout(NamedTuple):
    room: int  # bytes on the disk that a restore needs
    holes: dict[str, int]  # path in the volume -> bytes

    def restic_options(self) -> list[str]:
        """Return the options of `restic backup` that store this."""
        sparse = (f"--tag=holes={size}:{quote(path)}" for path, size in self.holes.items())
        return [f"--tag=room={self.room}", *sparse]


class ResticLsEntry(msgspec.Struct, frozen=True):
    """A line of `restic ls --json`. The first one describes the snapshot, and has no path."""

    path: str = ""
    size: int = 0
    uid: int = 0
    gid: int = 0
    mode: int = 0  # as in Go
    mtime: dt.datetime | None = None


def layout_tags(tags: Iterable[str]) -> tuple[str, ...]:
    """Return those of `tags` that `layout_from_tags` reads."""
    return tuple(tag for tag in tags if tag.startswith(("room=", "holes=")))


def layout_from_tags(tags: Iterable[str], size: int) -> SparseLayout:
    """Return the layout of a snapshot with `size` bytes. Release 0.4.0 has stored none."""
    room, holes = size, {}
    for tag in tags:
        if found := re.fullmatch("room=([0-9]{1,18})", tag):
            room = int(found[1])
        elif found := re.fullmatch("holes=([0-9]{1,18}):(.+)", tag):
            holes[unquote(found[2])] = int(found[1])
    return SparseLayout(room, holes)


def measure_layout(top: Path) -> SparseLayout:
    names: dict[int, list[str]] = collections.defaultdict(list)
    unread = [str(top)]
    while unread:
        # A file that is missed here, as below too long a path, is restored with its zeros.
        with contextlib.suppress(OSError), os.scandir(unread.pop()) as entries:
            for entry in entries:
                info = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(info.st_mode):
                    unread.append(entry.path)
                elif info.st_size - info.st_blocks * 512 >= HOLES_MIN:
                    names[info.st_ino].append(entry.path)
    found = collections.Counter(
        {
            os.path.relpath(path, top): _count_holes(path)
            for path, *links in names.values()
            # Only `restic restore` brings back hard links and extended attributes.
            if not links and path.isprintable() and not _has_attributes(path)
        }
    )
    holes = {path: size for path, size in found.most_common(FILES_MAX) if size >= HOLES_MIN}
    usage = measure_directory(top)
    return SparseLayout(max(usage.size - sum(holes.values()), usage.allocated), holes)


def _has_attributes(path: str) -> bool:
    with contextlib.suppress(OSError):  # not all file systems have them
        return bool({*os.listxattr(path)} - {"security.selinux"})
    return False


def _count_holes(path: str) -> int:
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        return size - sum(end - begin for begin, end in data_ranges(file.fileno(), 0, size))


def move_into_place(file: Path, top: Path, entries: list[ResticLsEntry]) -> None:
    """Move `file` to its place below `top`. `entries` describe its parents, and then itself."""
    paths = [f"{os.path.realpath(top)}{entry.path}" for entry in entries]
    if os.path.realpath(paths[-1]) != paths[-1]:
        raise Conflict(f"the snapshot has a link on the way to {entries[-1].path}")
    os.renames(file, paths[-1])
    for path, entry in zip(paths, entries, strict=True):
        special = sum(bit for flag, bit in _GO_MODES.items() if entry.mode & flag)
        os.chown(path, entry.uid, entry.gid)
        os.chmod(path, entry.mode & 0o777 | special)
        if entry.mtime is not None:
            os.utime(path, (entry.mtime.timestamp(),) * 2)
