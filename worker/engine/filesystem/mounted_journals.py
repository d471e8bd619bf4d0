"""Carries the journal of a mounted database file from one container to the next.

If a single file is mounted, SQLite writes its journal beside the mount point, into the container's
own files. So a copy is kept beside the source of the mount, where moves and backups find it, too.

A journal of another time would corrupt the database. Therefore the copy has a name that SQLite
ignores, and the modification time of the database, without which it is not used.

The functions block: call them in a thread. `root` is the open root of a container.
"""

import contextlib
import logging
import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from common.disk.streamed_files import data_ranges, replace_when_complete, write_at
from worker.engine.filesystem import rootfs
from worker.engine.model.container import MountPoint
from worker.volumes.directories import RECORD
from worker.volumes.single_path_restore import JOURNALS, KEPT

_CHUNK = 1 << 20

log = logging.getLogger(__name__)


class _File(NamedTuple):
    """A name in an open directory."""

    directory: int
    name: str

    def with_ending(self, ending: str) -> "_File":
        return _File(self.directory, self.name + ending)

    def stat(self) -> os.stat_result | None:
        try:
            return os.stat(self.name, dir_fd=self.directory, follow_symlinks=False)
        except FileNotFoundError:
            return None


def keep_journals(root: int, point: MountPoint, ended_ns: int | None) -> list[str]:
    """Copy the container's journals of the file `point` to its source. Return their endings.

    `ended_ns` is the time at which the container has ended, or None if it has not.
    """
    endings = []
    with _open_source(point) as source, _open_target(root, point) as target:
        database = source.stat()
        if database is None or _has_changed(source, ended_ns) or _was_swapped(point, ended_ns):
            return []
        for ending in JOURNALS:
            kept = source.with_ending(ending + KEPT)
            if _has_changed(kept, ended_ns):  # it may be a successor's
                continue
            if _copy(target.with_ending(ending), kept, database.st_mtime_ns):
                endings.append(ending)
    return endings


def _was_swapped(point: MountPoint, since_ns: int | None) -> bool:
    """Say whether another volume has taken the name. That changes its record, but not its files."""
    if point.type != "volume":
        return False
    with _closing(os.open(posixpath.dirname(point.source), rootfs.DIRECTORY)) as directory:
        return _has_changed(_File(directory, RECORD), since_ns)


def _has_changed(file: _File, since_ns: int | None) -> bool:
    info = file.stat()
    return since_ns is not None and info is not None and info.st_ctime_ns > since_ns


def has_kept_journals(point: MountPoint) -> bool:
    with _open_source(point) as source:
        return bool(_current_journals(source))


def place_journals(root: int, point: MountPoint) -> None:
    """Give a container that is about to start the kept journals of the file `point`."""
    with _open_source(point) as source, _open_target(root, point) as target:
        for ending in _current_journals(source):
            journal = target.with_ending(ending)
            if journal.stat() is None:
                _copy(source.with_ending(ending + KEPT), journal, None)
                log.info("restored the journal %s%s", point.destination, ending)


def drop_journals(root: int, point: MountPoint) -> None:
    """Delete the journals of the file `point` in a container that has not run yet."""
    with contextlib.suppress(FileNotFoundError), _open_target(root, point) as target:
        for ending in JOURNALS:
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                os.unlink(target.name + ending, dir_fd=target.directory)


def drop_kept_journals(point: MountPoint, endings: Iterable[str] = JOURNALS) -> None:
    """Delete the copies of journals that a running container has, and may change at any time."""
    with _open_source(point) as source:
        for ending in endings:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(source.name + ending + KEPT, dir_fd=source.directory)


def _current_journals(source: _File) -> list[str]:
    """Return the endings of the kept journals that belong to the file as it is now."""
    database = source.stat()
    endings = []
    for ending in JOURNALS:
        kept = source.with_ending(ending + KEPT).stat()
        if kept and database and kept.st_mtime_ns == database.st_mtime_ns:
            endings.append(ending)
    return endings


@contextlib.contextmanager
def _open_source(point: MountPoint) -> Iterator[_File]:
    if point.type == "bind":
        top, path = posixpath.split(os.path.realpath(point.source))
    else:
        top = point.source
        path = point.subpath
    with _closing(os.open(top, rootfs.DIRECTORY)) as volume, _open_parent(volume, path) as file:
        yield file


@contextlib.contextmanager
def _open_target(root: int, point: MountPoint) -> Iterator[_File]:
    # The image may have a link there, which both the mount and SQLite follow.
    with _closing(rootfs.open_in_root(root, point.destination, os.O_PATH)) as mounted:
        path = rootfs.path_in_container(mounted)
    with _open_parent(root, path.removeprefix(rootfs.path_in_container(root))) as file:
        yield file


@contextlib.contextmanager
def _open_parent(root: int, path: str) -> Iterator[_File]:
    parent, name = posixpath.split(path)
    with _closing(rootfs.open_in_root(root, parent or "/", rootfs.DIRECTORY)) as directory:
        yield _File(directory, name)


def _copy(original: _File, copy: _File, mtime_ns: int | None) -> bool:
    """Replace `copy` durably, if `original` is a regular file. Say whether it is one."""
    try:
        # Look first: opening a device can have effects, and opening a pipe can block.
        handle = os.open(original.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=original.directory)
    except FileNotFoundError:
        return False
    with _closing(handle):
        info = os.fstat(handle)
        if not stat.S_ISREG(info.st_mode):
            return False
        with (
            _closing(rootfs.reopen_path_fd(handle, os.O_RDONLY)) as reader,
            replace_when_complete(copy.directory, copy.name) as writer,
        ):
            os.ftruncate(writer, info.st_size)
            for begin, end in data_ranges(reader, 0, info.st_size):
                for offset in range(begin, end, _CHUNK):
                    write_at(writer, os.pread(reader, min(_CHUNK, end - offset), offset), offset)
            os.fchown(writer, info.st_uid, info.st_gid)
            os.fchmod(writer, info.st_mode & 0o666)
            if mtime_ns is not None:
                os.utime(writer, ns=(mtime_ns, mtime_ns))
            os.fsync(writer)
    os.fsync(copy.directory)
    return True


@contextlib.contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
