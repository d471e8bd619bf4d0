"""Opens and creates the targets of mounts inside a container's root directory.

An attacker may control the files there. So all paths are resolved inside the root (openat2), and no
symbolic link can lead out.
"""

import contextlib
import errno
import os

from worker.runtime import syscalls as sc

DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
INSIDE = sc.RESOLVE_IN_ROOT | sc.RESOLVE_NO_MAGICLINKS
# If the image has a symbolic link at one of these paths, the mount fails, because the link could
# lead the mount to another path.
_NO_LINKS = ("/proc", "/sys", "/dev")
_MOST_LINKS = 40  # maximum number of symbolic links in a path, as in the kernel


def open_target(root: int, path: str, directory: bool) -> int:
    """Open `path` inside `root`, and return its descriptor. Create missing parts of the path."""
    flags = os.O_PATH | (os.O_DIRECTORY if directory else 0)
    resolve = INSIDE
    if path in _NO_LINKS:
        resolve |= sc.RESOLVE_NO_SYMLINKS
    try:
        return sc.openat2(root, path, flags, resolve)
    except FileNotFoundError:
        if not _make_last(root, path, directory):
            _make(root, path, directory)
        return sc.openat2(root, path, flags, resolve)


def _make_last(root: int, path: str, directory: bool) -> bool:
    """Create the last part of `path` if all other parts exist. Return whether it was created.

    This is usually enough, and faster than `_make`.
    """
    parent, _, name = path.rstrip("/").rpartition("/")
    if name in ("", ".", ".."):
        return False
    try:
        parent_fd = sc.openat2(root, parent or "/", DIRECTORY, INSIDE)
    except FileNotFoundError:
        return False
    try:
        if directory:
            os.mkdir(name, 0o755, dir_fd=parent_fd)
        else:
            flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC
            os.close(os.open(name, flags, 0o644, dir_fd=parent_fd))
    except FileExistsError:
        return False
    finally:
        os.close(parent_fd)
    return True


def _make(root: int, path: str, directory: bool, depth: int = 0) -> None:
    """Create the missing parts of `path`.

    If a symbolic link leads to a missing file, that file is created inside the root.
    """
    if depth > _MOST_LINKS:
        raise OSError(errno.ELOOP, f"too many symbolic links: {path}")
    parts, here = [part for part in path.split("/") if part], "/"
    for index, part in enumerate(parts):
        is_directory = directory or index + 1 < len(parts)
        target = f"{here.rstrip('/')}/{part}"
        if not _exists(root, target):
            link = _make_one(root, here, part, is_directory)
            if link:
                _make(
                    root,
                    link if link.startswith("/") else f"{here}/{link}",
                    is_directory,
                    depth + 1,
                )
        here = target


def _exists(root: int, path: str) -> bool:
    try:
        os.close(sc.openat2(root, path, os.O_PATH, INSIDE))
    except FileNotFoundError:
        return False
    return True


def _make_one(root: int, parent: str, name: str, directory: bool) -> str:
    """Create `name` in the directory `parent`, and return "".

    If `name` is already a symbolic link, create nothing, and return the link's target.
    """
    parent_fd = sc.openat2(root, parent, os.O_PATH | os.O_DIRECTORY, INSIDE)
    try:
        with contextlib.suppress(OSError):
            return os.readlink(name, dir_fd=parent_fd)
        if directory:
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, 0o755, dir_fd=parent_fd)
        else:
            flags = os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC
            os.close(os.open(name, flags, 0o644, dir_fd=parent_fd))
    finally:
        os.close(parent_fd)
    return ""
