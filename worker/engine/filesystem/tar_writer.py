"""Writes files of a container as a tar, for `docker cp` and `docker export`.

Its functions block: call them in a thread.

The container may run and be hostile. So all files are opened through descriptors, and only regular
files are read. If the container replaces a file meanwhile, the tar has the old or the new file,
never a file from outside the container.

The files in /proc and /sys come from the kernel. Some of them never end, and others change when
somebody reads them. So both directories are empty in the tar, as in a stopped container.
"""

import contextlib
import os
import posixpath
import stat
import tarfile
from collections.abc import Iterator
from typing import IO

import msgspec

from common.errors import Invalid, NotFound
from worker.engine.config.userns_remap import NO_MAPPING, to_container_uid_gid
from worker.engine.filesystem.rootfs import (
    DIRECTORY,
    open_in_root,
    path_in_container,
    reopen_path_fd,
)
from worker.images.tar.fast_tar_writer import FastTarWriter
from worker.runtime.plan import IdMapping
from worker.runtime.syscalls import is_on_pseudo_fs

_CHUNK = 256 * 1024
MAX_DEPTH = 256  # maximum depth of directories; Python's stack would be too small for about 330
_LOOK = os.O_PATH | os.O_NOFOLLOW
CAPABILITY = "security.capability"
_GO_DIRECTORY, _GO_LINK, _GO_DEVICE, _GO_FIFO, _GO_SOCKET = (
    1 << 31,
    1 << 27,
    1 << 26,
    1 << 25,
    1 << 24,
)
_GO_SETUID, _GO_SETGID, _GO_CHARACTER, _GO_STICKY = 1 << 23, 1 << 22, 1 << 21, 1 << 20
_SPECIAL = {
    stat.S_IFDIR: _GO_DIRECTORY,
    stat.S_IFLNK: _GO_LINK,
    stat.S_IFBLK: _GO_DEVICE,
    stat.S_IFCHR: _GO_DEVICE | _GO_CHARACTER,
    stat.S_IFIFO: _GO_FIFO,
    stat.S_IFSOCK: _GO_SOCKET,
}


class FileMissing(NotFound):
    """The file to read, or the directory to write to, does not exist."""

    def __init__(self, path: str) -> None:
        super().__init__(f"Could not find the file {path}")


class PathStat(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of a path in the header `X-Docker-Container-Path-Stat`.

    `mode` has the bits of Go's os.FileMode.
    """

    name: str
    size: int
    mode: int
    mtime_ns: int
    link_target: str = ""

    @property
    def is_directory(self) -> bool:
        return bool(self.mode & _GO_DIRECTORY)


def normalize_path(path: str) -> str:
    """Return `path` as an absolute path in its simplest form. Raises Invalid.

    A slash or dot at the end stays, because it has a meaning for `docker cp`.
    """
    if "\0" in path:
        raise Invalid(f"path {path[:80]!r} contains a zero byte")
    clean = posixpath.normpath("/" + path.lstrip("/"))
    if path.rstrip("/").rpartition("/")[2] == ".":
        return f"{clean.rstrip('/')}/."
    return f"{clean}/" if path.endswith("/") and clean != "/" else clean


def base_name(path: str) -> str:
    """Return the last part of a path as Go does: "/" for the root."""
    return path.rstrip("/").rpartition("/")[2] or "/"


def open_path(root: int, path: str) -> int:
    """Open `path` under `root` with O_PATH.

    If `path` is a link, this opens the link itself; with a slash at the end, the link's target.

    Raises FileMissing, Invalid, Unavailable.
    """
    directory, _, name = normalize_path(path).rpartition("/")
    try:
        parent = open_in_root(root, directory or "/", os.O_PATH | os.O_DIRECTORY)
        if name in ("", "."):
            return parent
        try:
            if _is_kernels(parent):
                raise FileNotFoundError(path)
            return os.open(name, _LOOK | os.O_CLOEXEC, dir_fd=parent)
        finally:
            os.close(parent)
    except FileNotFoundError:
        raise FileMissing(path) from None
    except NotADirectoryError:
        raise Invalid(f"{path}: there is a file where this path needs a directory") from None
    except OSError as error:
        raise Invalid(f"{path}: {os.strerror(error.errno or 0)}") from error


def _is_kernels(fd: int) -> bool:
    return is_on_pseudo_fs(f"/proc/self/fd/{fd}")


def stat_path(root: int, path: str) -> PathStat:
    """Return the properties of `path` under `root`. Raises FileMissing, Invalid, Unavailable."""
    fd = open_path(root, path)
    try:
        info = os.fstat(fd)
        link = _target(root, fd, path) if stat.S_ISLNK(info.st_mode) else ""
    finally:
        os.close(fd)
    return PathStat(
        name=base_name(normalize_path(path)),
        size=info.st_size,
        mode=to_go_file_mode(info.st_mode),
        mtime_ns=info.st_mtime_ns,
        link_target=link,
    )


def _target(root: int, link: int, path: str) -> str:
    """Return the path to which a link leads, as seen from the container's root.

    There may be no file at this path.
    """
    try:
        fd = open_in_root(root, path, os.O_PATH)
    except OSError:
        there = posixpath.join(
            posixpath.dirname(path_in_container(link)), os.readlink("", dir_fd=link)
        )
        return posixpath.normpath(there)
    try:
        return path_in_container(fd)
    finally:
        os.close(fd)


def to_go_file_mode(mode: int) -> int:
    """Convert a file mode to the bits of Go's os.FileMode."""
    bits = (mode & 0o777) | _SPECIAL.get(stat.S_IFMT(mode), 0)
    for flag, there in (
        (_GO_SETUID, stat.S_ISUID),
        (_GO_SETGID, stat.S_ISGID),
        (_GO_STICKY, stat.S_ISVTX),
    ):
        bits |= flag if mode & there else 0
    return bits


def pack(
    root: int,
    path: str,
    out: IO[bytes],
    volumes: frozenset[str],
    ids: IdMapping = NO_MAPPING,
    tmpfs: frozenset[str] = frozenset(),
) -> None:
    """Write `path` and everything under it as a tar.

    As with Docker, the names in the tar begin with the last part of `path`. Mounted directories
    under `path` are empty in the tar, except `volumes` and what is mounted within them. But the
    container's own mounts in `tmpfs` are empty there, too.

    `ids`: the container's id mapping, if the owners of files under `root` are ids of the machine.
    """
    name = base_name(normalize_path(path))
    fd = open_path(root, path)
    try:
        with open_tar_writer(out) as tar:
            packer = _Packer(tar, root, volumes, tmpfs, ids)
            packer.add(fd, "" if name == "/" else name, path_in_container(fd))
    finally:
        os.close(fd)


def pack_root(root: int, out: IO[bytes]) -> None:
    """Write everything under `root` as a tar, without the contents of mounts."""
    with open_tar_writer(out) as tar:
        packer = _Packer(tar, root, frozenset(), frozenset(), NO_MAPPING)
        packer.add_content(root, "", "/", os.fstat(root).st_dev)


@contextlib.contextmanager
def open_tar_writer(out: IO[bytes]) -> Iterator[FastTarWriter]:
    """Yield a tar to which files can be added. It is written to `out` piece by piece.

    After an error within this context, the end of the tar is missing.
    """
    tar = FastTarWriter(out)
    yield tar
    tar.close()


class _Packer:
    """Writes a tar from open descriptors."""

    def __init__(
        self,
        tar: FastTarWriter,
        root: int,
        volumes: frozenset[str],
        tmpfs: frozenset[str],
        ids: IdMapping,
    ) -> None:
        self._tar = tar
        self._root = root
        self._ids = ids
        self._volumes = volumes
        self._tmpfs = tmpfs
        self._links: dict[tuple[int, int], str] = {}

    def add(self, fd: int, name: str, path: str, depth: int = 0) -> None:
        """Add a file, or a directory with its contents.

        `name` is its name in the tar, and `path` its path in the container.
        """
        info = os.fstat(fd)
        member = self._header(fd, info, name)
        if member is None:
            return
        if stat.S_ISREG(info.st_mode) and info.st_nlink > 1:
            known = self._links.setdefault((info.st_dev, info.st_ino), name)
            if known != name:
                member.type, member.linkname, member.size = tarfile.LNKTYPE, known, 0
        if member.isreg():
            self._add_file(fd, member)
            return
        if member.isdir() and not name:
            member.name = "/"
        self._tar.addfile(member)
        if member.isdir():
            self.add_content(fd, f"{name}/", path, info.st_dev, depth)

    def add_content(self, fd: int, prefix: str, path: str, device: int, depth: int = 0) -> None:
        """Add the contents of the directory `fd`.

        `device` is the device number of the directory. Directories in it with another number are
        mounts.
        """
        if depth > MAX_DEPTH:
            raise Invalid(f"{path[:80]}… is more than {MAX_DEPTH} directories deep")
        if _is_kernels(fd):
            return
        directory = os.open(".", DIRECTORY | os.O_CLOEXEC, dir_fd=fd)
        try:
            for name in sorted(os.listdir(directory)):
                inner = f"{path.rstrip('/')}/{name}"
                try:
                    entry = os.open(name, _LOOK | os.O_CLOEXEC, dir_fd=directory)
                except FileNotFoundError:
                    continue  # the file has just been removed
                try:
                    self._add_entry(entry, prefix + name, inner, device, depth)
                finally:
                    os.close(entry)
        finally:
            os.close(directory)

    def _add_entry(self, fd: int, name: str, path: str, device: int, depth: int) -> None:
        info = os.fstat(fd)
        mounted = stat.S_ISDIR(info.st_mode) and info.st_dev != device
        if not mounted or self._is_of_volume(path):
            self.add(fd, name, path, depth + 1)
        elif (member := self._header(fd, info, name)) is not None:
            self._tar.addfile(member)

    def _is_of_volume(self, path: str) -> bool:
        """Whether the mount at `path` is a volume, or a disk or Btrfs subvolume within one."""
        is_inside = any(f"{path}/".startswith(f"{top}/") for top in self._resolved(self._volumes))
        return is_inside and path not in self._resolved(self._tmpfs)

    def _resolved(self, targets: frozenset[str]) -> Iterator[str]:
        """Yield `targets`, and where they lead through links like /var/run."""
        yield from targets
        for target in targets:
            try:
                fd = open_in_root(self._root, target, os.O_PATH)
            except OSError:
                continue
            try:
                path = path_in_container(fd)
            finally:
                os.close(fd)
            yield path

    def _header(self, fd: int, info: os.stat_result, name: str) -> tarfile.TarInfo | None:
        member = build_tar_header(fd, info, name)
        if member is not None:
            member.uid = to_container_uid_gid(self._ids.uids, member.uid)
            member.gid = to_container_uid_gid(self._ids.gids, member.gid)
        return member

    def _add_file(self, fd: int, member: tarfile.TarInfo) -> None:
        with open(reopen_path_fd(fd, os.O_RDONLY | os.O_NOATIME), "rb", buffering=0) as file:
            self._tar.addfile(member, FixedLengthReader(file, member.size))


class FixedLengthReader:
    """Reads exactly `size` bytes from a file, even if the container changes the file meanwhile.

    If the file has become shorter, the rest is zeros.
    """

    def __init__(self, file: IO[bytes], size: int) -> None:
        self._file = file
        self._left = size

    def read(self, size: int = _CHUNK, /) -> bytes:
        wanted = min(size, self._left)
        data = b""
        while len(data) < wanted and (piece := self._file.read(wanted - len(data))):
            data += piece
        self._left -= wanted
        return data.ljust(wanted, b"\0")


def build_tar_header(
    fd: int, info: os.stat_result, name: str, *, is_readable: bool = False
) -> tarfile.TarInfo | None:
    """Return the tar header of a file, or None for a socket, which a tar cannot contain.

    `is_readable`: `fd` was opened without O_PATH, which spares the slow way through /proc.
    """
    member = tarfile.TarInfo(name)
    member.mode, member.uid, member.gid = stat.S_IMODE(info.st_mode), info.st_uid, info.st_gid
    member.mtime = int(info.st_mtime)
    kind = stat.S_IFMT(info.st_mode)
    if kind == stat.S_IFREG:
        member.size = info.st_size
        if not is_readable or has_capability(fd):
            _add_capability(fd, member)
    elif kind == stat.S_IFDIR:
        member.type = tarfile.DIRTYPE
    elif kind == stat.S_IFLNK:
        member.type, member.linkname = tarfile.SYMTYPE, os.readlink("", dir_fd=fd)
    elif kind == stat.S_IFIFO:
        member.type = tarfile.FIFOTYPE
    elif kind in (stat.S_IFCHR, stat.S_IFBLK):
        member.type = tarfile.CHRTYPE if kind == stat.S_IFCHR else tarfile.BLKTYPE
        member.devmajor, member.devminor = os.major(info.st_rdev), os.minor(info.st_rdev)
    else:
        return None
    return member


def has_capability(fd: int) -> bool:
    try:
        return CAPABILITY in os.listxattr(fd)
    except OSError:  # the file system has no such attributes
        return False


def _add_capability(fd: int, member: tarfile.TarInfo) -> None:
    try:
        value = os.getxattr(f"/proc/self/fd/{fd}", CAPABILITY)
    except OSError:
        return
    text = value.decode("utf-8", "surrogateescape")
    member.pax_headers = {f"SCHILY.xattr.{CAPABILITY}": text}
