"""Walks through a volume that is in use, and builds a tree like it. Its functions block.

Containers can replace any name by a symbolic link at any time. So each name is opened relative to
its open directory, and links are never followed.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from common.errors import Invalid
from worker.backups.file_copy import FileAttributes, read_attributes, write_attributes
from worker.volumes.transfer.tree_reader import DEPTH_MAX

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_REPLACED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)

# Gets an open directory and its path, and the name and status of a file in it that is no directory.
# Returns the key of the file, or None to leave it out.
Visit = Callable[[int, str, str, os.stat_result], int | None]


class ScannedDirectory(NamedTuple):
    path: str  # begins with the name of the volume
    attributes: FileAttributes
    files: dict[str, int]  # name -> key, for all entries that are no directories
    inode: int


def walk_volume(volume: str, top: Path, visit: Visit) -> Iterator[ScannedDirectory]:
    """Yield each directory of a volume before those in it. Raises OSError and Invalid.

    What vanishes meanwhile is left out.
    """
    # The open directories, each with its path and the subdirectories that are still to be read.
    stack: list[tuple[int, str, list[str]]] = [(os.open(top, _DIRECTORY), volume, [])]
    try:
        yield _read(*stack[-1], visit)
        while stack:
            parent, path, left = stack[-1]
            if not left:
                os.close(stack.pop()[0])
                continue
            name = left.pop()
            if len(stack) >= DEPTH_MAX:
                raise Invalid(f"{path[:200]!r}… is deeper than {DEPTH_MAX} directories")
            try:
                descriptor = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            except OSError as error:
                if error.errno not in _REPLACED:
                    raise
                continue
            stack.append((descriptor, f"{path}/{name}", []))
            yield _read(*stack[-1], visit)
    finally:
        for descriptor, _, _ in stack:
            os.close(descriptor)


def _read(descriptor: int, path: str, subdirectories: list[str], visit: Visit) -> ScannedDirectory:
    own = os.fstat(descriptor)
    found = ScannedDirectory(path, read_attributes(descriptor, own), {}, own.st_ino)
    # A name that is removed and created again meanwhile can be listed twice.
    for name in sorted(set(os.listdir(descriptor))):
        try:
            info = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
        except FileNotFoundError:
            continue
        if stat.S_ISDIR(info.st_mode):
            subdirectories.append(name)
        elif (key := visit(descriptor, path, name, info)) is not None:
            found.files[name] = key
    return found


def build_tree(
    top: Path,
    directories: Iterable[ScannedDirectory],
    put: Callable[[int, int, str], None],
    step: Callable[[], None],
) -> None:
    """Create below `top` what `walk_volume` has found. Raises OSError.

    `put` gets the key of a file, and the open directory and the name that it is to have. `step` is
    called before each directory.
    """
    stack: list[tuple[int, FileAttributes]] = []

    def finish(depth: int) -> None:
        while len(stack) > depth:  # last, because each new entry changes the directory's time
            write_attributes(*stack[-1])
            os.close(stack.pop()[0])

    def close_all() -> None:
        for descriptor, _ in stack:
            os.close(descriptor)

    with contextlib.ExitStack() as opened:
        root = os.open(top, _DIRECTORY)
        opened.callback(os.close, root)
        opened.callback(close_all)
        for directory in directories:
            step()
            finish(directory.path.count("/"))
            parent, name = stack[-1][0] if stack else root, directory.path.rpartition("/")[2]
            os.mkdir(name, 0o700, dir_fd=parent)
            stack.append((os.open(name, _DIRECTORY, dir_fd=parent), directory.attributes))
            for name, key in directory.files.items():
                put(key, stack[-1][0], name)
        finish(0)
