"""Creates, finds and removes cgroups. It supports versions 1 and 2 of cgroups."""

import contextlib
import os
import signal
import time
from pathlib import Path

from common.disk.mount_table import read_mounts
from lab import process


def hierarchies() -> list[Path]:
    """Return the mount points of this computer's cgroup hierarchies."""
    return [Path(mount.point) for mount in read_mounts() if mount.kind in ("cgroup", "cgroup2")]


def create(hierarchy: Path, name: str) -> None:
    """Create the cgroup `name` with all controllers of `hierarchy`. Safe to repeat."""
    parent = hierarchy
    for part in Path(name).parts:
        cgroup = parent / part
        cgroup.mkdir(exist_ok=True)
        if (parent / "cgroup.controllers").exists():
            for controller in (parent / "cgroup.controllers").read_text().split():
                (parent / "cgroup.subtree_control").write_text(f"+{controller}")
        elif (parent / "cpuset.cpus").exists():  # in version 1, a new cpuset is empty
            for file in ("cpuset.cpus", "cpuset.mems"):
                (cgroup / file).write_text((parent / file).read_text())
            (cgroup / "cgroup.clone_children").write_text("1")
        parent = cgroup


def join(name: str, pid: int) -> None:
    """Move a process into the cgroup `name` of every hierarchy."""
    for hierarchy in hierarchies():
        (hierarchy / name / "cgroup.procs").write_text(str(pid))


def present(name: str) -> list[Path]:
    """Return the cgroup `name` and all cgroups under it in every hierarchy, children first."""
    found: list[Path] = []
    for hierarchy in hierarchies():
        for directory, _, _ in os.walk(hierarchy / name, topdown=False):
            found.append(Path(directory))
    return found


def thaw(name: str) -> None:
    """Unfreeze the processes in the cgroup `name` and in all cgroups under it.

    This is only needed in version 1 of cgroups, where frozen processes cannot be killed.
    """
    for directory in present(name):
        state = directory / "freezer.state"
        with contextlib.suppress(OSError):
            if state.exists():
                state.write_text("THAWED")


def remove(name: str, deadline_s: float = 10) -> list[Path]:
    """Remove the cgroup `name` and all cgroups under it, and kill their processes.

    Return the cgroups that still exist after `deadline_s` seconds. Raises ValueError if `name` is
    not below the hierarchies, such as "".
    """
    if not name or Path(name).is_absolute() or ".." in Path(name).parts:
        raise ValueError(f"{name!r} is not a cgroup below the hierarchies")
    ends = time.monotonic() + deadline_s
    while left := present(name):
        for directory in left:
            with contextlib.suppress(OSError):
                directory.rmdir()
                continue
            _kill_members(directory)
        if time.monotonic() > ends:
            return present(name)
        if present(name):
            time.sleep(0.01)  # the kernel empties a cgroup some time after its processes have died
    return []


def _kill_members(directory: Path) -> None:
    with contextlib.suppress(OSError):
        for line in (directory / "cgroup.procs").read_text().split():
            member = process.of(int(line))
            if member is not None and member.pid > 1:
                member.signal(signal.SIGKILL)
