"""Reads a tree of files with their attributes, always in the same order.

Its functions block: call them in a thread.

Symbolic links below the top directory are never followed. Only the names in open directories, and a
list of files with several names (hard links), are kept in memory.
"""

import errno
import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import msgspec

from common.errors import Invalid, NotSupported
from worker.volumes.transfer.stream_format import Data, DirectoryEnd, Entry, FileEnd

BLOCK = 256 * 1024  # number of bytes that are read at once
DEPTH_MAX = 500  # maximum depth of directories; each level needs an open file
_ZEROS = bytes(BLOCK)
_KINDS = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "folder",
    stat.S_IFLNK: "symlink",
    stat.S_IFIFO: "fifo",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "char",
    stat.S_IFBLK: "block",
}

TreeItem = Entry | Data | FileEnd | DirectoryEnd


class _Directory:
    """An open directory, with the names in it that are not read yet."""

    def __init__(self, descriptor: int, path: bytes) -> None:
        self.descriptor = descriptor
        # Path from the top directory, with a / at the end; empty for the top directory itself.
        self.path = path
        try:
            self.left = sorted(map(os.fsencode, os.listdir(descriptor)), reverse=True)
        except OSError:
            os.close(descriptor)
            raise


def read_tree(top: Path) -> Iterator[TreeItem]:
    """Yield the items for `top` and everything in it. Raises OSError, NotSupported, Invalid."""
    # Files with several names: inode -> first path, and how many names have not been read yet.
    links: dict[int, tuple[bytes, int]] = {}
    directories = [_Directory(os.open(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), b"")]
    try:
        info = os.fstat(directories[0].descriptor)
        device = info.st_dev
        yield _entry(b"", info, b"/proc/self/fd/%d" % directories[0].descriptor)
        while directories:
            directory = directories[-1]
            if not directory.left:
                yield DirectoryEnd()
                os.close(directories.pop().descriptor)
                continue
            name = directory.left.pop()
            info = os.stat(name, dir_fd=directory.descriptor, follow_symlinks=False)
            path = directory.path + name
            if info.st_dev != device:
                raise NotSupported(
                    f"another file system is mounted at {format_path(path)}; unmount it"
                )
            if not stat.S_ISDIR(info.st_mode) and info.st_nlink > 1:
                first, left = links.get(info.st_ino, (path, info.st_nlink))
                if left > 1:
                    links[info.st_ino] = first, left - 1
                else:
                    del links[info.st_ino]
                if first != path:
                    yield Entry(name, "link", target=first)
                    continue
            entry = _entry(name, info, _path(directory.descriptor, name))
            if entry.kind == "file":
                yield from _file(directory.descriptor, entry)
                continue
            yield entry
            if entry.kind == "folder":
                if len(directories) >= DEPTH_MAX:
                    raise Invalid(f"{format_path(path)} is deeper than {DEPTH_MAX} directories")
                directories.append(
                    _Directory(_open(directory.descriptor, name, os.O_DIRECTORY), path + b"/")
                )
    finally:
        for directory in directories:
            os.close(directory.descriptor)


def format_path(path: bytes) -> str:
    """Return `path` as text for messages. Names of files may contain any bytes."""
    return repr(os.fsdecode(path) or "/")


def _file(directory: int, entry: Entry) -> Iterator[TreeItem]:
    descriptor = _open(directory, entry.name)
    try:
        entry = msgspec.structs.replace(entry, size=os.fstat(descriptor).st_size)
        yield entry
        digest, block, first = hashlib.sha256(), b"", -1
        for begin, end in _written(descriptor, entry.size):
            while begin < end:
                if first != begin - begin % BLOCK:
                    first = begin - begin % BLOCK
                    block = os.pread(descriptor, BLOCK, first)
                    if block != _ZEROS[: len(block)]:
                        digest.update(first.to_bytes(8, "big") + block)
                stop = min(end, first + BLOCK)
                yield Data(begin, block[begin - first : stop - first])
                begin = stop
        yield FileEnd(digest.digest())
    finally:
        os.close(descriptor)


def _written(descriptor: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the beginning and the end of each part of a file that is not a hole."""
    end = 0
    while end < size:
        try:
            begin = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:  # ENXIO: the rest of the file is a hole
                raise
            return
        end = min(os.lseek(descriptor, begin, os.SEEK_HOLE), size)
        if begin < end:
            yield begin, end


def _entry(name: bytes, info: os.stat_result, path: bytes) -> Entry:
    kind = _KINDS[stat.S_IFMT(info.st_mode)]
    is_device = kind in ("char", "block")
    return Entry(
        name,
        kind,
        mode=stat.S_IMODE(info.st_mode) if kind != "symlink" else 0,
        uid=info.st_uid,
        gid=info.st_gid,
        mtime_ns=info.st_mtime_ns,
        target=os.readlink(path) if kind == "symlink" else b"",
        device=(os.major(info.st_rdev), os.minor(info.st_rdev)) if is_device else (0, 0),
        xattrs=_xattrs(path, follow=not name),
    )


def _xattrs(path: bytes, *, follow: bool) -> tuple[tuple[bytes, bytes], ...]:
    try:
        names = sorted(os.listxattr(path, follow_symlinks=follow))
    except OSError as error:
        if error.errno == errno.ENOTSUP:  # the file system has no extended attributes
            return ()
        raise
    return tuple(
        (os.fsencode(name), os.getxattr(path, name, follow_symlinks=follow)) for name in names
    )


def _open(directory: int, name: bytes, flags: int = 0) -> int:
    return os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | flags, dir_fd=directory)


def _path(directory: int, name: bytes) -> bytes:
    """Return a path to the file `name` in an open directory, for functions that need a path."""
    return b"/proc/self/fd/%d/%s" % (directory, name)
