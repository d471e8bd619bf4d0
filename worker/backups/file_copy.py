"""Copies the content and the attributes of single files. Its functions block: use a thread."""

import errno
import fcntl
import os
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from common import linux_calls
from common.disk.streamed_files import data_ranges

_COPIED = 8 << 20  # bytes that the kernel copies at once
_COMPARED = 128 << 10  # bytes that are compared at once; both blocks fit into a CPU's cache
_PAGE = 8 << 10  # databases change such pages
_FICLONE = 0x40049409
_CANNOT_COPY = (errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS)

# Is called before each step with the most bytes that the step writes. It raises to end the work.
Step = Callable[[int], None]


class FileAttributes(NamedTuple):
    mode: int
    uid: int
    gid: int
    mtime_ns: int
    xattrs: dict[str, bytes]


def fd_path(descriptor: int) -> str:
    """Return a path that leads to an open file, even to a symbolic link, and never further."""
    return f"/proc/self/fd/{descriptor}"


def read_attributes(descriptor: int, info: os.stat_result) -> FileAttributes:
    path, xattrs = fd_path(descriptor), {}
    for name in _xattr_names(path):
        try:
            xattrs[name] = os.getxattr(path, name)
        except OSError as error:
            if error.errno != errno.ENODATA:  # ENODATA: it has just been removed
                raise
    return FileAttributes(info.st_mode, info.st_uid, info.st_gid, info.st_mtime_ns, xattrs)


def write_attributes(descriptor: int, attributes: FileAttributes) -> None:
    """Give an open file exactly these attributes. The owner is first, since it resets others."""
    path = fd_path(descriptor)
    os.chown(path, attributes.uid, attributes.gid)
    for name in _xattr_names(path):
        # SELinux gives each file a label, which cannot be removed.
        if name not in attributes.xattrs and name != "security.selinux":
            os.removexattr(path, name)
    for name, value in attributes.xattrs.items():
        os.setxattr(path, name, value)
    if not stat.S_ISLNK(attributes.mode):
        os.chmod(path, stat.S_IMODE(attributes.mode))
    os.utime(path, ns=(attributes.mtime_ns, attributes.mtime_ns))


def _xattr_names(path: str) -> list[str]:
    try:
        return os.listxattr(path)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


def has_reflinks(directory: Path) -> bool:
    """Whether copies on this file system share their blocks, as on XFS and Btrfs."""
    with tempfile.TemporaryFile(dir=directory) as one, tempfile.TemporaryFile(dir=directory) as two:
        try:
            fcntl.ioctl(two, _FICLONE, one.fileno())
        except OSError:
            return False
        return True


def copy_content(source: int, target: int, size: int, step: Step) -> bool:
    """Make the file `target` equal to the first `size` bytes of `source`, and keep the holes.

    If `target` is an earlier copy, only the blocks that differ are written. Reading is faster
    than writing, and the kernel slows down a process that writes much. Returns whether any did.
    """
    old_size = min(os.fstat(target).st_size, size)
    os.ftruncate(target, size)
    hole = 0
    differs = False
    for begin, end in data_ranges(source, 0, size):
        for stale in data_ranges(target, hole, min(begin, old_size)):
            differs |= _update(source, target, *stale, step)
        middle = min(max(begin, old_size), end)
        differs |= _update(source, target, begin, middle, step)
        _copy(source, target, middle, end, step)
        hole = end
    for stale in data_ranges(target, hole, old_size):
        differs |= _update(source, target, *stale, step)
    return differs


def _copy(source: int, target: int, begin: int, end: int, step: Step) -> None:
    while begin < end:
        count = min(end - begin, _COPIED)
        step(count)
        try:
            count = linux_calls.copy_file_range(source, target, count, begin, begin)
        except OSError as error:
            if error.errno not in _CANNOT_COPY:
                raise
            count = 0
        if not count:  # the file is on another file system, or has become shorter
            _update(source, target, begin, end, step)
            return
        begin += count


def _update(source: int, target: int, begin: int, end: int, step: Step) -> bool:
    differs = False
    for offset in range(begin, end, _COMPARED):
        count = min(end - offset, _COMPARED)
        step(count)
        data = os.pread(source, count, offset)
        old = os.pread(target, count, offset)
        if data != old:
            differs = True
            done, last = _differing_span(data, old)
            while done < last:
                done += os.pwrite(target, data[done:last], offset + done)
    return differs


def _differing_span(new: bytes, old: bytes) -> tuple[int, int]:
    """Return the range of `new` from the first to the last page that `old` does not have."""
    pages = range(0, len(new), _PAGE)

    def differs(at: int) -> bool:
        return new[at : at + _PAGE] != old[at : at + _PAGE]

    first = next(filter(differs, pages), len(new))
    last = next(filter(differs, reversed(pages)), 0)
    return first, min(last + _PAGE, len(new))
