"""Prepares the image and the mounts with which engines and runtimes are measured."""

import contextlib
from pathlib import Path

from bench.containers.http import IMAGE
from lab import images
from worker.runtime import syscalls

LINES = 8 << 20  # size of the file that a container prints repeatedly, in bytes


def archive(directory: Path) -> tuple[bytes, bytes]:
    """Return the image archive for the engines, and its lowest layer for the runtimes."""
    base = images.base_layer()
    line = b"a line of a log as programs write them, of one hundred bytes with its end".ljust(99)
    data = ((line + b"\n") * (LINES // 100 + 1))[:LINES]
    lines = images.layer({"lines": images.File(data)})
    path = images.archive(directory / "image.tar", IMAGE, [base, lines], {"Cmd": ["sh"]})
    return path.read_bytes(), base


def enter_own_mounts() -> None:
    """Move this process to its own mount namespace. If the machine uses cgroup v1, hide v2.

    crun refuses machines that have controllers in both versions of cgroups.
    """
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.make_private("/")
    with contextlib.suppress(OSError):
        syscalls.unmount("/sys/fs/cgroup/unified")
