"""Exchanges a path of a volume in one step, so that its containers may run. The functions block.

The inode of the restored path tells a second call, after a crash, which side has which files.
"""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from common.disk import atomic_files
from worker.runtime.syscalls import exchange_paths

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


def swap(live: Path, restored: Path, replaced: Path, path: str, inode: int) -> None:
    """Move `path` from `restored` to `live`, and what is there to `replaced`.

    An error leaves `live` as it was.
    """
    if not os.path.lexists(restored / path):
        return
    with _find_place(live, path) as (place, part), contextlib.ExitStack() as undo:

        def move(source: Path, target: Path) -> None:
            source.rename(target)
            undo.callback(target.rename, source)
            atomic_files.sync_directory(target.parent)
            atomic_files.sync_directory(source.parent)

        def set_aside(source: Path) -> None:
            (replaced / path).parent.mkdir(parents=True, exist_ok=True)
            move(source, replaced / path)

        new = restored / path
        if new.lstat().st_ino != inode:
            set_aside(new)
        elif part != Path(path) or not os.path.lexists(place):
            move(restored / part, place)  # directories that are gone come back with their owners
        elif _try_exchange(new, place):
            undo.callback(exchange_paths, str(new), str(place))
            atomic_files.sync_directory(place.parent)
            set_aside(new)
        else:
            set_aside(place)
            move(new, place)
        undo.pop_all()


@contextlib.contextmanager
def _find_place(live: Path, path: str) -> Iterator[tuple[Path, Path]]:
    """Yield where `path`, or its first missing parent, belongs, and that part of `path`.

    The place is named by a descriptor, as a container may turn a parent into a link at any time.
    """
    with contextlib.ExitStack() as opened:
        directory = os.open(live, _DIRECTORY)
        opened.callback(os.close, directory)
        part = Path(path)
        for parent in reversed(part.parents[:-1]):
            try:
                directory = os.open(parent.name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
            except FileNotFoundError:
                part = parent
                break
            opened.callback(os.close, directory)
        yield Path(f"/proc/self/fd/{directory}", part.name), part


def _try_exchange(new: Path, old: Path) -> bool:
    """Return False on a file system that cannot exchange paths, such as NFS."""
    try:
        exchange_paths(str(new), str(old))
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise
        return False
    return True
