"""Finds, lists and compares the files that a build copies.

Its functions block: call them in a thread.

The argument `root` is the descriptor of a directory: the unpacked build context, or the root
directory of an image. The files in it may be hostile, such as links to files of this machine. So
the kernel resolves each path inside of `root` (openat2), and only regular files are read.
"""

import contextlib
import errno
import hashlib
import io
import os
import stat
import tarfile
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from common.docker.dockerignore import compile_glob
from common.errors import Invalid
from worker.engine.filesystem.rootfs import (
    DIRECTORY,
    open_in_root,
    path_in_container,
    reopen_path_fd,
)
from worker.engine.filesystem.tar_writer import build_tar_header, has_capability

_LOOK = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NOATIME | os.O_NONBLOCK | os.O_CLOEXEC
_CHUNK = 256 * 1024
_NOWHERE = (errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
_MAX_DEPTH = 400  # maximum depth of directories; each level needs descriptors and a function call


class FileEntry(NamedTuple):
    """A file or directory to copy.

    `path` is relative to the copied directory; "" for this directory itself. `is_implied`: whether
    it is a directory that is only copied because of files in it. `is_readable`: whether `fd` is
    open for reading, and not only with O_PATH. `content`: of a small regular file without a
    capability, if it has been read already.
    """

    path: str
    fd: int
    info: os.stat_result
    is_implied: bool = False
    is_readable: bool = False
    content: bytes | None = None

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.info.st_mode)

    def tar_header(self, name: str) -> tarfile.TarInfo | None:
        """Return the file's header with this name, or None for a socket."""
        if self.content is None:
            return build_tar_header(self.fd, self.info, name, is_readable=self.is_readable)
        member, info = tarfile.TarInfo(name), self.info
        member.mode, member.uid, member.gid = stat.S_IMODE(info.st_mode), info.st_uid, info.st_gid
        member.size, member.mtime = info.st_size, int(info.st_mtime)
        return member

    def chunks(self) -> Iterable[bytes]:
        """Return the content of a regular file. Raises OSError if it has become shorter."""
        return self._read() if self.content is None else (self.content,)

    def _read(self) -> Iterator[bytes]:
        fd = self.fd if self.is_readable else reopen_path_fd(self.fd, os.O_RDONLY | os.O_NOATIME)
        try:
            offset, size = 0, self.info.st_size
            while offset < size:
                chunk = os.pread(fd, min(size - offset, _CHUNK), offset)
                if not chunk:
                    raise OSError(f"{self.path} became shorter while it was read")
                offset += len(chunk)
                yield chunk
        finally:
            if not self.is_readable:
                os.close(fd)


def glob_paths(root: int, pattern: str) -> list[str]:
    """Return the paths that match a pattern, by the rules of Go's `filepath.Match`.

    Raises ValueError.
    """
    found = [""]
    for part in filter(None, pattern.split("/")):
        fits = compile_glob(part)
        found = [
            f"{directory}/{name}".lstrip("/")
            for directory in found
            for name in _names(root, directory)
            if fits.match(name)
        ]
    return found


def is_directory(root: int, path: str) -> bool:
    """Whether `path` is a directory, or a link to one."""
    try:
        with open_entry(root, path) as found:
            return found.is_directory
    except FileNotFoundError:
        return False


def exists(root: int, path: str) -> bool:
    """Whether something is at `path`, even if it is a link to nothing."""
    above, _, name = path.rpartition("/")
    return name in _names(root, above)


def _names(root: int, directory: str) -> list[str]:
    try:
        fd = open_in_root(root, directory or "/", DIRECTORY)
    except OSError:  # not a directory
        return []
    try:
        return sorted(os.listdir(fd))
    finally:
        os.close(fd)


@contextlib.contextmanager
def open_entry(root: int, path: str) -> Iterator[FileEntry]:
    """Open a path under `root`. Symbolic links cannot lead out of `root`.

    Raises FileNotFoundError, also if a part of the path is a file, or if links form a circle.
    """
    try:
        fd = open_in_root(root, path.strip("/") or "/", os.O_PATH)
    except OSError as error:
        if error.errno in _NOWHERE:
            raise FileNotFoundError(errno.ENOENT, f"{path} does not exist") from error
        raise
    try:
        yield FileEntry("", fd, os.fstat(fd))
    finally:
        os.close(fd)


def relative_path_of_fd(root: int, fd: int) -> str:
    """Return the path of an open file relative to `root`, without links; "" for `root` itself."""
    return path_in_container(fd).removeprefix(path_in_container(root).rstrip("/")).strip("/")


def walk(top: FileEntry, visit: Callable[[str], bool] | None = None) -> Iterator[FileEntry]:
    """Yield `top` and everything under it, directories before their content.

    Whiteouts are left out, and so are the paths that `visit` refuses, with their content. The
    descriptor of an entry is only valid until an entry that is not under it is requested.
    """
    yield top
    if top.is_directory:
        yield from _below(top, visit, 0)


def _below(
    directory: FileEntry, visit: Callable[[str], bool] | None, depth: int
) -> Iterator[FileEntry]:
    if depth > _MAX_DEPTH:
        raise Invalid(f"{directory.path[:80]}… is more than {_MAX_DEPTH} directories deep")
    listing = os.open(".", DIRECTORY | os.O_CLOEXEC, dir_fd=directory.fd)
    try:
        with os.scandir(listing) as items:
            kinds = [(item.name, item.is_file(follow_symlinks=False)) for item in items]
        above = f"{directory.path}/" if directory.path else ""
        for name, is_regular in sorted(kinds):
            path = above + name
            if visit is not None and not visit(path):
                continue
            # Nothing writes to these trees meanwhile, so no device can take a file's place.
            fd = os.open(name, _READ if is_regular else _LOOK, dir_fd=listing)
            try:
                entry = FileEntry(path, fd, os.fstat(fd), False, is_regular)
                if is_regular:
                    yield entry
                    continue
                if _is_whiteout(entry.info):
                    continue
                yield entry
                if entry.is_directory:
                    yield from _below(entry, visit, depth + 1)
            finally:
                os.close(fd)
    finally:
        os.close(listing)


def _is_whiteout(info: os.stat_result) -> bool:
    """Whether a file is a whiteout: a mark of overlayfs for a removed file.

    Such marks are visible in images with only one layer.
    """
    return stat.S_ISCHR(info.st_mode) and info.st_rdev == 0


class EntryHash:
    """Computes a digest of the names, attributes and contents of files.

    The times of the files do not count, so that a new git checkout has the same digest.
    """

    def __init__(self, *, with_owner: bool) -> None:
        self._with_owner = with_owner
        self._inodes: dict[tuple[int, int], str] = {}
        self._total = hashlib.sha256()

    def hexdigest(self) -> str:
        return self._total.hexdigest()

    def add(self, entry: FileEntry) -> FileEntry:
        """Add an entry, and return it. A small file then has its content, for the next reader."""
        path, fd, info, _, is_readable, _ = entry
        if not is_readable or info.st_size > _CHUNK or info.st_nlink > 1 or has_capability(fd):
            self._add_any(entry)
            return entry
        content = os.pread(fd, info.st_size, 0)
        if len(content) != info.st_size:
            self._add_any(entry)
            return entry
        # These are the bytes of `_add_any`, which takes twice as long.
        owner = (info.st_uid, info.st_gid) if self._with_owner else ()
        told = f"({path!r}, b'0', {stat.S_IMODE(info.st_mode)}, {info.st_size}, '', {owner})[]\0"
        self._update(told.encode("utf-8", "replace") + hashlib.sha256(content).digest())
        return FileEntry(path, fd, info, False, True, content)

    def _add_any(self, entry: FileEntry) -> None:
        member = entry.tar_header(entry.path)
        if member is None:
            return
        owner = (member.uid, member.gid) if self._with_owner else ()
        mode = member.mode if entry.path or not entry.is_directory else 0
        told = (entry.path, member.type, mode, member.size, member.linkname, owner)
        self._update(f"{told!r}{sorted(member.pax_headers.items())!r}\0".encode("utf-8", "replace"))
        if entry.is_implied:
            self._update(b"implied\0")
        elif member.ischr() or member.isblk():
            self._update(f"device {entry.info.st_rdev}\0".encode())
        elif member.isreg():
            self._update(_content(entry))
            if entry.info.st_nlink > 1:
                own = ascii(entry.path)
                first = self._inodes.setdefault((entry.info.st_dev, entry.info.st_ino), own)
                self._update(b"" if first == own else f"link {first}\0".encode())

    def _update(self, data: bytes) -> None:
        self._total.update(data)


def hash_entries(entries: Iterator[FileEntry], with_owner: bool) -> str:
    """Return the digest of an `EntryHash`."""
    total = EntryHash(with_owner=with_owner)
    for entry in entries:
        total.add(entry)
    return total.hexdigest()


def _content(entry: FileEntry) -> bytes:
    total = hashlib.sha256()
    for chunk in entry.chunks():
        total.update(chunk)
    return total.digest()


def read_file(root: int, path: str, limit: int) -> bytes:
    """Return the content of a file.

    Raises FileNotFoundError, or Invalid if it is not a regular file or larger than `limit` bytes.
    """
    with open_entry(root, path) as entry:
        if not stat.S_ISREG(entry.info.st_mode):
            raise Invalid(f"{path} is not a file")
        if entry.info.st_size > limit:
            raise Invalid(f"{path} has {entry.info.st_size} bytes; the limit is {limit}")
        with open_file(entry.fd) as file:
            return file.read()


def open_file(fd: int) -> io.FileIO:
    """Open a regular file for reading. `fd` may have been opened with O_PATH."""
    return io.FileIO(reopen_path_fd(fd, os.O_RDONLY | os.O_NOATIME))
