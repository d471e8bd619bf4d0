"""Opens the file tree of a container as a descriptor, for copying files.

Its functions block, except `open_running_root`: call them in a thread.

The mounts of a stopped container's tree exist only while the descriptor is open, so a crash of the
daemon leaves none behind. The kernel resolves all paths below the descriptor (openat2 with
RESOLVE_IN_ROOT), so no link in a hostile image leads out of the tree.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from common.errors import Invalid, Unavailable
from worker.engine.config.etc_files import FILES
from worker.engine.model.container import MountPoint
from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts
from worker.runtime.overlayfs import create_overlay

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


@contextlib.contextmanager
def open_running_root(pid: int, container_id: str) -> Iterator[int]:
    """Yield the root of a running container, as its first process sees it.

    Its volumes stay in place within this context, even if the container ends.

    Raises ProcessLookupError if the container has no process `pid` any more.
    """
    with contextlib.ExitStack() as opened:
        try:
            process = os.open(f"/proc/{pid}", DIRECTORY | os.O_CLOEXEC)
            opened.callback(os.close, process)
            # The descriptor refers to this process, even if a new process gets the same pid.
            if container_id not in _read(process, "cgroup"):
                raise ProcessLookupError(errno.ESRCH, f"process {pid} is another one")
            # When nothing refers to a mount namespace, the kernel detaches all its mounts.
            opened.callback(os.close, os.open("ns/mnt", os.O_RDONLY, dir_fd=process))
            root = os.open("root", secure_join.DIRECTORY, dir_fd=process)
            opened.callback(os.close, root)
        except FileNotFoundError:
            raise ProcessLookupError(errno.ESRCH, f"process {pid} is gone") from None
        yield root


def _read(directory: int, name: str) -> str:
    with open(os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory), "rb") as file:
        return file.read().decode(errors="replace")


def open_read_only_root(directory: Path, lower: tuple[Path, ...]) -> int:
    """Open the container's own files on top of its image, read-only and without volumes."""
    layers = (str(directory / "upper"), *map(str, lower))
    return create_overlay(layers, attributes=sc.MOUNT_ATTR_RDONLY)


def open_stopped_root(
    directory: Path,
    lower: tuple[Path, ...],
    points: tuple[MountPoint, ...],
    read_only: bool,
    working_dir: str = "",
    own_files: bool = False,
) -> int:
    """Return the root of a stopped container with its volumes, as after a start.

    `working_dir` is created if the image does not have it. With `own_files`, the tree contains the
    container's own /etc/hosts, /etc/hostname and /etc/resolv.conf.

    Call this in a new thread that ends afterwards, because the thread gets its own mount namespace.
    While the root is open, do not start the container, and do not open a second such root.
    """
    sc.unshare(sc.CLONE_NEWNS)
    machine = os.open("/", secure_join.DIRECTORY)
    try:
        sc.set_propagation(machine, sc.MS_SLAVE)
    finally:
        os.close(machine)
    root = create_overlay(tuple(map(str, lower)), str(directory / "upper"), str(directory / "work"))
    try:
        sc.move_mount(root, sc.AT_FDCWD, str(directory / "rootfs"))
        own = [
            MountPoint(type="bind", destination=f"/etc/{name}", source=str(directory / name))
            for name in FILES
            if own_files
        ]
        for point in sorted((*own, *points), key=lambda point: point.destination.count("/")):
            if point.type in ("bind", "volume"):
                _bind(root, point)
        if working_dir:
            with contextlib.suppress(OSError):  # the next start will report the error
                os.close(secure_join.open_target(root, working_dir, directory=True))
        if read_only:
            sc.mount_setattr(root, sc.MOUNT_ATTR_RDONLY)
        return mounts.clone_mount("", recursive=True, at=root)
    finally:
        os.close(root)


def _bind(root: int, point: MountPoint) -> None:
    attributes = sc.MOUNT_ATTR_RDONLY if point.read_only else 0
    try:
        if point.subpath:
            source = mounts.clone_subpath(point.source, point.subpath, attributes, point.recursive)
        else:
            source = mounts.clone_mount(point.source, attributes, point.recursive)
    except FileNotFoundError:
        return  # the source of a bind mount is missing; only a start needs it
    try:
        is_directory = stat.S_ISDIR(os.fstat(source).st_mode)
        target = secure_join.open_target(root, point.destination, is_directory)
        try:
            sc.move_mount(source, target)
        finally:
            os.close(target)
    finally:
        os.close(source)


def replace_with_symlink(root: int, path: PurePosixPath, target: str) -> None:
    """Replace `path` below `root` by a link to `target`. Raises Invalid."""
    try:
        parent = secure_join.open_target(root, str(path.parent), directory=True)
        try:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path.name, dir_fd=parent)
            os.symlink(target, path.name, dir_fd=parent)
        finally:
            os.close(parent)
    except OSError as error:
        raise Invalid(f"cannot create {path} in the container: {error.strerror}") from error


def open_in_root(root: int, path: str, flags: int) -> int:
    """Open `path` under `root`, and follow links. Raises OSError, Unavailable."""
    try:
        return sc.openat2(root, path, flags, secure_join.INSIDE)
    except BlockingIOError as error:
        message = f"{path}: the container keeps renaming its directories; try again"
        raise Unavailable(message) from error


def reopen_path_fd(fd: int, flags: int) -> int:
    """Open the contents of a file that was opened with O_PATH."""
    return os.open(f"/proc/self/fd/{fd}", flags | os.O_CLOEXEC)


def path_in_container(fd: int) -> str:
    """Return the path of an open file, as seen from the container's root."""
    return os.readlink(f"/proc/self/fd/{fd}")
