"""Writes the tree of files that another node sends. Its functions block: call them in a thread.

An attacker may control the other node. So nothing that it sends can be written outside the top
directory. Names such as ".." and "a/b" are refused. Each entry is created relative to the
descriptor of its directory. Symbolic links are never followed.
"""

import os
import stat
from pathlib import Path

from common.errors import Invalid
from worker.volumes.transfer.stream_format import Data, DirectoryEnd, Entry, FileEnd
from worker.volumes.transfer.tree_reader import DEPTH_MAX, TreeItem, format_path

_TYPES = {
    "fifo": stat.S_IFIFO,
    "socket": stat.S_IFSOCK,
    "char": stat.S_IFCHR,
    "block": stat.S_IFBLK,
}
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


class TreeWriter:
    """Writes a tree of files into the empty directory `top`, item by item."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._directories: list[
            tuple[int, Entry]
        ] = []  # open directories, beginning with the top directory
        self._file: tuple[int, Entry] | None = None
        self._is_over = False

    @property
    def is_complete(self) -> bool:
        """Whether the item that ends the top directory was written."""
        return self._is_over

    def write_item(self, item: TreeItem) -> None:
        """Write the next `item`. Raises OSError, and Invalid if the item is wrong here."""
        match item:
            case Entry() if self._file is None and not self._is_over:
                self._entry(item)
            case Data() if self._file is not None:
                descriptor, entry = self._file
                if not 0 <= item.offset <= item.offset + len(item.data) <= entry.size:
                    raise Invalid(f"file {format_path(entry.name)} has data behind its end")
                _write(descriptor, item)
            case FileEnd() if self._file is not None:
                descriptor, entry = self._file
                self._file = None
                os.close(descriptor)
                _describe(self._directories[-1][0], entry)
            case DirectoryEnd() if self._directories and self._file is None:
                self._end_directory()
            case _:
                raise Invalid(f"the stream has a {type(item).__name__} in the wrong place")

    def close(self) -> None:
        """Close all open files and directories. Safe to repeat."""
        if self._file is not None:
            os.close(self._file[0])
            self._file = None
        while self._directories:
            os.close(self._directories.pop()[0])

    def _entry(self, entry: Entry) -> None:
        _check_fields(entry)
        if not self._directories:
            if entry.name or entry.kind != "folder":
                raise Invalid("the stream does not begin with the top directory")
            top = os.open(self._top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            self._directories.append((top, entry))
            return
        directory, name = self._directories[-1][0], entry.name
        if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
            raise Invalid(f"{format_path(name)} cannot be the name of a file")
        if entry.kind == "file":
            self._file = os.open(name, _NEW_FILE, 0o600, dir_fd=directory), entry
            os.ftruncate(self._file[0], entry.size)
        elif entry.kind == "folder":
            if len(self._directories) >= DEPTH_MAX:
                raise Invalid(f"{format_path(name)} is deeper than {DEPTH_MAX} directories")
            os.mkdir(name, 0o700, dir_fd=directory)
            self._directories.append((os.open(name, _DIRECTORY, dir_fd=directory), entry))
        elif entry.kind == "link":
            self._link(directory, entry)
        else:
            if entry.kind == "symlink":
                os.symlink(entry.target, name, dir_fd=directory)
            elif entry.kind in _TYPES:
                device = os.makedev(*entry.device)
                os.mknod(name, _TYPES[entry.kind] | 0o600, device, dir_fd=directory)
            else:
                raise Invalid(
                    f"{format_path(name)} is a {entry.kind[:20]!r}, which is not known here"
                )
            _describe(directory, entry)

    def _link(self, directory: int, entry: Entry) -> None:
        """Create a hard link to an earlier file."""
        *parents, name = entry.target.split(b"/")
        if name in (b"", b".", b"..") or b".." in parents:
            raise Invalid(
                f"{format_path(entry.name)} is a link to {format_path(entry.target)}, which is "
                "not a file"
            )
        opened: list[int] = []
        try:
            place = self._directories[0][0]
            for parent in parents:
                place = os.open(parent, _DIRECTORY, dir_fd=place)
                opened.append(place)
            os.link(name, entry.name, src_dir_fd=place, dst_dir_fd=directory, follow_symlinks=False)
        finally:
            for descriptor in opened:
                os.close(descriptor)

    def _end_directory(self) -> None:
        """Close a directory, and set its attributes.

        The attributes are set last, because each new entry changes the directory's time.
        """
        descriptor, entry = self._directories.pop()
        try:
            if self._directories:
                _describe(self._directories[-1][0], entry)
            else:
                _describe_path(b"/proc/self/fd/%d" % descriptor, entry, follow=True)
                self._is_over = True
        finally:
            os.close(descriptor)


def _check_fields(entry: Entry) -> None:
    """Raise Invalid if `entry` has a value that Python cannot pass to the kernel."""
    major, minor = entry.device
    for field, value, bits in (
        ("uid", entry.uid, 32),
        ("gid", entry.gid, 32),
        ("size", entry.size, 63),
        ("major device number", major, 12),
        ("minor device number", minor, 20),
    ):
        if not 0 <= value < 1 << bits:
            raise Invalid(
                f"{format_path(entry.name)} has the {field} {value}, which no file can have"
            )
    if b"\0" in entry.target:
        raise Invalid(
            f"{format_path(entry.name)} is a link to {format_path(entry.target)}, which is not "
            "a path"
        )
    for name, _ in entry.xattrs:
        if b"\0" in name:
            raise Invalid(
                f"{format_path(entry.name)} has the attribute {name!r}, which is not a name"
            )


def _write(descriptor: int, item: Data) -> None:
    view, offset = memoryview(item.data), item.offset
    while view:
        count = os.pwrite(descriptor, view, offset)
        view, offset = view[count:], offset + count


def _describe(directory: int, entry: Entry) -> None:
    _describe_path(b"/proc/self/fd/%d/%s" % (directory, entry.name), entry, follow=False)


def _describe_path(path: bytes, entry: Entry, *, follow: bool) -> None:
    """Set the owner, permissions, extended attributes and time.

    This order matters, because a change of the owner can reset the permissions.
    """
    os.chown(path, entry.uid, entry.gid, follow_symlinks=follow)
    if entry.kind != "symlink":
        os.chmod(path, entry.mode & 0o7777)
    for name, value in entry.xattrs:
        os.setxattr(path, name, value, follow_symlinks=follow)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=follow)
