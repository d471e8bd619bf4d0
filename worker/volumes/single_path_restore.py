"""Replaces one file or directory of a volume by its restored version. The functions block.

The restored files wait in the directory of another volume, which then gets the replaced ones:

    OTHER/restored  the new files, while the old ones are moved away
    OTHER/placing   the same, while they are moved in
    OTHER/_data     the old files
    OTHER/inode     for `online_swap.py`, unless several files of SQLite have to be replaced
"""

import os
from pathlib import Path

from common.disk import atomic_files, lookup
from common.disk.remove_tree import remove_tree
from common.errors import Conflict
from worker.volumes import online_swap
from worker.volumes.directories import DATA

RESTORED, _PLACING, _INODE = "restored", "placing", "inode"

SQLITE_HEADER = b"SQLite format 3\0"
JOURNALS = ("-wal", "-journal")  # endings of SQLite's files that have data
KEPT = ".kept"  # follows them in the copies of worker/engine/filesystem/mounted_journals.py


def with_sqlite_journals(path: str) -> list[str]:
    """Return `path` and SQLite's files beside it. Those of another time corrupt a database."""
    kept = (ending + KEPT for ending in JOURNALS)
    return [path + ending for ending in ("", "-shm", *JOURNALS, *kept)]


def is_sqlite(path: Path) -> bool:
    if lookup.is_symlink(path) or not lookup.is_file(path):
        return False
    with path.open("rb") as file:
        return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER


def check_parent_dirs(live: Path, path: str) -> None:
    """Raise Conflict if the way to `path` has a file, or a link, which may leave the volume."""
    for parent in reversed(Path(path).parents[:-1]):
        at = live / parent
        if lookup.is_symlink(at) or (lookup.exists(at) and not lookup.is_dir(at)):
            raise Conflict(f"{parent} is no directory in the volume now; restore that path instead")


def prepare_swap(other: Path, path: str) -> None:
    """Get the directory `other` ready for `swap_in_restored`. Its data are the restored files."""
    if not is_sqlite(other / DATA / path):
        for unrelated in (other / DATA / one for one in with_sqlite_journals(path)[1:]):
            if lookup.is_dir(unrelated) and not lookup.is_symlink(unrelated):
                remove_tree(unrelated)
            unrelated.unlink(missing_ok=True)
        atomic_files.replace(other / _INODE, b"%d" % (other / DATA / path).lstat().st_ino)
    (other / DATA).rename(other / RESTORED)
    (other / DATA).mkdir()


def swap_in_restored(live: Path, other: Path, path: str) -> None:
    """Exchange the files. A second call continues after a crash. An error changes nothing."""
    restored, placing, done = other / RESTORED, other / _PLACING, list[tuple[Path, Path]]()

    def move(source: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        source.rename(target)
        done.append((source, target))
        atomic_files.sync_directory(target.parent)
        atomic_files.sync_directory(source.parent)

    check_parent_dirs(live, path)
    if lookup.exists(other / _INODE):
        online_swap.swap(live, restored, other / DATA, path, int((other / _INODE).read_bytes()))
        return
    try:
        if lookup.exists(restored):
            for one in with_sqlite_journals(path) if is_sqlite(restored / path) else [path]:
                if os.path.lexists(live / one):
                    move(live / one, other / DATA / one)
            move(restored, placing)
        for new in map(Path, with_sqlite_journals(path)):
            if os.path.lexists(placing / new):
                # Directories that are gone come back with their owners.
                top = next((p for p in reversed(new.parents) if not lookup.exists(live / p)), new)
                move(placing / top, live / top)
    except OSError:
        for source, target in reversed(done):
            target.rename(source)
        raise
