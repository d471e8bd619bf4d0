"""Hides paths of /proc and /sys in a container, or makes them read-only."""

import contextlib
import errno
import os
import stat

from worker.runtime import syscalls as sc
from worker.runtime.init import mounts


def mask_paths(masked: tuple[str, ...], read_only: tuple[str, ...]) -> None:
    """Hide the paths in `masked`, and make those in `read_only` read-only. Skip missing paths."""
    for path in read_only:
        with contextlib.suppress(FileNotFoundError):
            fd = mounts.clone_mount(path, sc.MOUNT_ATTR_RDONLY, recursive=True)
            sc.move_mount(fd, sc.AT_FDCWD, path)
            os.close(fd)
    empty = _empty_directory()
    for path in masked:
        try:
            is_directory = stat.S_ISDIR(os.stat(path).st_mode)
        except (FileNotFoundError, NotADirectoryError):
            continue
        if is_directory:
            if empty < 0:
                # Kernels before 6.15 can copy a mount only if it is attached somewhere.
                empty = mounts.create_filesystem(
                    "tmpfs", (("nr_blocks", "1"),), sc.MOUNT_ATTR_RDONLY
                )
                sc.move_mount(empty, sc.AT_FDCWD, path)
                continue
            cover = mounts.clone_mount("", sc.MOUNT_ATTR_RDONLY, at=empty)
        else:
            cover = _null()
        sc.move_mount(cover, sc.AT_FDCWD, path)
        os.close(cover)
    if empty >= 0:
        os.close(empty)


def _null() -> int:
    """Return a detached mount of /dev/null. Raises OSError if it has become another file."""
    cover = mounts.clone_mount("/dev/null")
    found = os.fstat(cover)
    if not stat.S_ISCHR(found.st_mode) or found.st_rdev != os.makedev(1, 3):
        os.close(cover)
        raise OSError(errno.EPERM, "/dev/null is not the null device; remove the mount over it")
    return cover


def _empty_directory() -> int:
    """Return a descriptor of an empty directory in /proc, or -1 if the kernel has none.

    This directory is mounted over each directory that is to be hidden. A new tmpfs would take about
    10 KB of kernel memory, and 8 bytes more for each memory cgroup of the machine.
    """
    try:
        return os.open("/proc/sys/fs/binfmt_misc", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return -1
