"""Copies the files of an image's directory into the file system that will hide it (`tmpcopyup`).

The image may be hostile. So each file is opened by its name within its opened directory, and no
symbolic link is followed.
"""

import contextlib
import errno
import os
import stat

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_CHUNK = 1 << 20
_MAX_DEPTH = 256


def populate_mount(covered: int, mount: int, *, keep_mode: bool) -> None:
    """Copy the content, owner and mode of the directory `covered` to `mount`. Raises OSError.

    With `keep_mode`, the owner and mode of `mount` do not change. Both directories are given as
    descriptors. Descriptors that were opened with O_PATH are enough.
    """
    source, target = (os.open(".", _DIRECTORY, dir_fd=directory) for directory in (covered, mount))
    try:
        copy_up(source, target)
        if not keep_mode:
            copy_attributes(target, os.fstat(source))
    finally:
        os.close(source)
        os.close(target)


def copy_up(source: int, target: int, depth: int = 0) -> None:
    """Copy the content of `source` to `target`, with owners and modes. Raises OSError.

    Sockets, pipes and devices are left out.
    """
    if depth > _MAX_DEPTH:
        raise OSError(errno.ENAMETOOLONG, f"more than {_MAX_DEPTH} nested directories")
    for name in os.listdir(source):
        info = os.stat(name, dir_fd=source, follow_symlinks=False)
        if stat.S_ISDIR(info.st_mode):
            os.mkdir(name, 0o700, dir_fd=target)
            inner, made = (
                os.open(name, _DIRECTORY, dir_fd=directory) for directory in (source, target)
            )
            try:
                copy_up(inner, made, depth + 1)
                copy_attributes(made, info)
            finally:
                os.close(inner)
                os.close(made)
        elif stat.S_ISLNK(info.st_mode):
            os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
            os.chown(name, info.st_uid, info.st_gid, dir_fd=target, follow_symlinks=False)
        elif stat.S_ISREG(info.st_mode):
            _copy_file(source, target, name, info)


def _copy_file(source: int, target: int, name: str, info: os.stat_result) -> None:
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    old = os.open(name, flags, dir_fd=source)
    new = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=target)
    try:
        while os.sendfile(new, old, None, _CHUNK):
            pass
        copy_attributes(new, info)
    finally:
        os.close(old)
        os.close(new)


def copy_attributes(fd: int, info: os.stat_result) -> None:
    """Give the file or directory `fd` the mode and times in `info`, and if permitted the owner."""
    with contextlib.suppress(PermissionError):
        os.fchown(fd, info.st_uid, info.st_gid)
    os.fchmod(fd, stat.S_IMODE(info.st_mode))
    os.utime(fd, ns=(info.st_atime_ns, info.st_mtime_ns))
