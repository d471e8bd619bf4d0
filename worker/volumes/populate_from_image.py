"""Copies an image's files into an empty volume. Its functions block: call them in a thread.

The image may be hostile. So all paths are resolved inside the image, and its links cannot lead to
the machine's files.
"""

import contextlib
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from worker.runtime import syscalls as sc
from worker.runtime.overlayfs import create_overlay

_RESOLVE = sc.RESOLVE_IN_ROOT | sc.RESOLVE_NO_MAGICLINKS

# Gets the path within the volume, and the metadata and a descriptor of the image's file
OnCopy = Callable[[str, os.stat_result, int], None]


def is_empty(directory: Path) -> bool:
    """Say whether `directory` is empty, without reading all of its names."""
    with os.scandir(directory) as entries:
        return next(entries, None) is None


def copy_up(
    layers: tuple[Path, ...], path: str, volume: Path, on_copy: OnCopy | None = None
) -> bool:
    """Copy the image's directory `path` into `volume`, if the volume is empty.

    `on_copy` is called for each directory, regular file and link. Return False if the volume has
    files, or the image has no such directory.
    """
    if not is_empty(volume):
        return False
    root = open_image_root(layers)
    try:
        source = sc.openat2(root, path, os.O_RDONLY | os.O_DIRECTORY, _RESOLVE)
    except (FileNotFoundError, NotADirectoryError):
        return False
    finally:
        os.close(root)
    target = os.open(volume, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _copy_directory(source, target, _HardLinks(target), "", on_copy)
    finally:
        os.close(source)
        os.close(target)
    return True


def open_image_root(layers: tuple[Path, ...]) -> int:
    """Open the files of an image for reading."""
    if len(layers) == 1:  # an overlay without an upper layer needs at least two layers
        return os.open(layers[0], os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    return create_overlay(tuple(map(str, layers)), attributes=sc.MOUNT_ATTR_RDONLY)


class _HardLinks:
    """The copies of files with several names, in the volume with the descriptor `top`."""

    def __init__(self, top: int) -> None:
        self._top = top
        self._first: dict[tuple[int, int], tuple[str, str]] = {}  # inode -> directory and name

    def link(self, info: os.stat_result, path: str, name: str, target: int) -> bool:
        """Link `name` in `target` to an earlier copy. Return False if it has to be copied."""
        if info.st_nlink == 1:
            return False
        first = self._first.setdefault((info.st_dev, info.st_ino), (path, name))
        if first != (path, name):
            with contextlib.suppress(OSError):  # some file servers have no hard links
                fd = sc.openat2(self._top, first[0] or ".", os.O_PATH | os.O_DIRECTORY, _RESOLVE)
                try:
                    os.link(first[1], name, src_dir_fd=fd, dst_dir_fd=target, follow_symlinks=False)
                finally:
                    os.close(fd)
                return True
        return False


def _copy_directory(
    source: int, target: int, links: _HardLinks, path: str, on_copy: OnCopy | None
) -> None:
    if on_copy is not None:
        on_copy(path, os.fstat(source), source)
    for name in os.listdir(source):
        info = os.stat(name, dir_fd=source, follow_symlinks=False)
        child = f"{path}/{name}" if path else name
        if stat.S_ISDIR(info.st_mode):
            os.mkdir(name, 0o700, dir_fd=target)
            inner = _open(name, source), _open(name, target)
            try:
                _copy_directory(*inner, links, child, on_copy)
            finally:
                for fd in inner:
                    os.close(fd)
        elif stat.S_ISLNK(info.st_mode):
            os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
            os.chown(name, info.st_uid, info.st_gid, dir_fd=target, follow_symlinks=False)
            if on_copy is not None:
                with _opened(name, source, os.O_PATH) as link:
                    on_copy(child, info, link)
        elif stat.S_ISREG(info.st_mode):
            with _opened(name, source, os.O_RDONLY) as original:
                if not links.link(info, path, name, target):
                    _copy_file(name, original, target, info)
                if on_copy is not None:
                    on_copy(child, info, original)
        elif stat.S_ISFIFO(info.st_mode):
            with contextlib.suppress(OSError):  # some file servers have no pipes
                _copy_pipe(name, target, info)
        # devices and sockets are not copied
    _like(os.fstat(source), source, target)


def _open(name: str, directory: int) -> int:
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    return os.open(name, flags, dir_fd=directory)


@contextlib.contextmanager
def _opened(name: str, directory: int, flags: int) -> Iterator[int]:
    fd = os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        yield fd
    finally:
        os.close(fd)


def _copy_file(name: str, original: int, target: int, info: os.stat_result) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with (
        open(original, "rb", closefd=False) as old,
        open(os.open(name, flags, 0o600, dir_fd=target), "wb") as new,
    ):
        shutil.copyfileobj(old, new, 1 << 20)
        new.flush()
        _like(info, old.fileno(), new.fileno())


def _copy_pipe(name: str, target: int, info: os.stat_result) -> None:
    os.mkfifo(name, 0o600, dir_fd=target)
    # A running container may replace the pipe, so change only what is opened and checked here.
    fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=target)
    try:
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            os.chown(f"/proc/self/fd/{fd}", info.st_uid, info.st_gid)
            os.chmod(f"/proc/self/fd/{fd}", stat.S_IMODE(info.st_mode))
    finally:
        os.close(fd)


def _like(info: os.stat_result, source: int, target: int) -> None:
    os.fchown(target, info.st_uid, info.st_gid)
    os.fchmod(target, stat.S_IMODE(info.st_mode))
    copy_extended_attributes(source, target)
    os.utime(target, ns=(info.st_atime_ns, info.st_mtime_ns))


def copy_extended_attributes(source: int, target: int) -> None:
    with contextlib.suppress(OSError):
        for name in os.listxattr(source):
            with contextlib.suppress(OSError):
                os.setxattr(target, name, os.getxattr(source, name))
