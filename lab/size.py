"""The size of a lab machine, and the cgroup and the disk that enforce it.

A machine with a memory limit is like a container of LXC: it has a cgroup namespace, and the top
cgroup that it sees has the limit. So no container can be outside of it.
"""

import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec

from lab import cgroups
from lab.namespaces import LabError

MB = 1 << 20
GB = 1 << 30
SYSTEM = "system"  # the cgroup of a machine's own processes, below its top cgroup
_SMALLEST = 16 * MB
_LAB_PROCESSES = 4  # about so many are busy in a lab
_JOIN = 'while [ "$1" != -- ]; do echo 0 >"$1" || exit; shift; done; shift; exec "$@"'


class Size(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The bytes of a machine's memory and disk. With 0, it shares those of this computer.

    `inodes` is the number of files that the disk can have (default: as mkfs.ext4 decides).
    """

    memory: int = 0
    disk: int = 0
    inodes: int = 0

    def __post_init__(self) -> None:
        for name, value in (("memory", self.memory), ("disk", self.disk)):
            if value and value < _SMALLEST:
                raise LabError(f"{name} of {value} bytes: give at least 16M")
        if self.inodes and not self.disk:
            raise LabError("a number of inodes needs a size of the disk, such as --disk 4G")


def parse_bytes(text: str) -> int:
    """Return the bytes of a size such as 512M or 1.5G. Raises LabError."""
    match = re.fullmatch(r"([0-9]{1,7}(?:\.[0-9]+)?)([MG])(?:I?B)?", text.upper())
    if match is None:
        raise LabError(f"{text!r} is not a size: write it like 512M or 4G")
    unit = MB if match[2] == "M" else GB
    return round(float(match[1]) * unit / MB) * MB


def limit_memory(name: str, limit: int) -> None:
    """Create the cgroups `name` and `name`/system, with `limit` bytes and no swap for `name`."""
    limited = False
    for hierarchy in cgroups.hierarchies():
        cgroups.create(hierarchy, name)
        top = hierarchy / name
        (top / SYSTEM).mkdir(exist_ok=True)
        # On a busy computer, a whole lab would otherwise get the CPU time of one process.
        _write_if_present(top.parent / "cpu.shares", _LAB_PROCESSES * 1024)
        _write_if_present(top.parent / "cpu.weight", _LAB_PROCESSES * 100)
        if (top / "memory.max").exists():
            (top / "memory.max").write_text(str(limit))
            _write_if_present(top / "memory.swap.max", 0)
            limited = True
        elif (top / "memory.limit_in_bytes").exists():
            (top / "memory.limit_in_bytes").write_text(str(limit))
            _write_if_present(top / "memory.memsw.limit_in_bytes", limit)
            limited = True
    if not limited:
        raise LabError("--memory needs the memory controller of cgroups, which this computer lacks")


def in_cgroup(name: str, argv: Sequence[str]) -> list[str]:
    """Return the command that runs `argv` in the cgroup `name` of every hierarchy."""
    files = [str(_members_file(hierarchy / name)) for hierarchy in cgroups.hierarchies()]
    return ["sh", "-c", _JOIN, "sh", *files, "--", *argv]


def mount_disk(image: Path, directory: Path, size: Size) -> None:
    """Mount the ext4 file system in `image`, and create it if necessary. Safe to repeat."""
    if os.path.ismount(directory):
        return
    if not image.exists():
        unfinished = image.with_suffix(".new")
        with unfinished.open("wb") as file:
            file.truncate(size.disk)
        inodes = ["-N", str(size.inodes)] if size.inodes else []
        # Without -T, a small disk would get smaller blocks and more inodes than a real one.
        _run("mkfs.ext4", "-q", "-T", "default", *inodes, str(unfinished))
        unfinished.rename(image)
    _run("mount", "-o", "loop", str(image), str(directory))  # unmounting frees the loop device
    device = _run("findmnt", "--noheadings", "--output=SOURCE", str(directory))
    # Or this computer would cache the disk, and the machine's reads would cost less than real ones.
    # Not every file system allows it.
    subprocess.run(["losetup", "--direct-io=on", device], capture_output=True, check=False)


def unmount_disk(directory: Path) -> None:
    """Unmount the disk at `directory`, if there is one."""
    if os.path.ismount(directory):
        _run("umount", "--lazy", str(directory))


def _members_file(cgroup: Path) -> Path:
    """Return the file that moves a process. In version 1, `tasks` does this much faster."""
    tasks = cgroup / "tasks"
    return tasks if tasks.exists() else cgroup / "cgroup.procs"


def _write_if_present(path: Path, value: int) -> None:
    if path.exists():  # it depends on the controller, and on the kernel's options
        path.write_text(str(value))


def _run(*argv: str) -> str:
    try:
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise LabError(f"--disk needs `{argv[0]}`: apt-get install e2fsprogs mount") from error
    if done.returncode != 0:
        raise LabError(f"`{' '.join(argv)}` failed: {done.stderr.strip()}")
    return done.stdout.strip()
