"""Lists what daemons, containers and labs may leave behind on this computer."""

import contextlib
import os
import subprocess
from pathlib import Path

import msgspec

from lab import cgroups, process

_OURS = ("node.main", "shoald", "keeper", "lab/init.py", "worker/runtime", "worker.runtime")
# The names of the network namespaces that tests without a lab create, maybe while a lab runs
TEST_NAMESPACES = "shn"


class Snapshot(msgspec.Struct, frozen=True):
    """Processes, mounts and other objects of the computer, each as a readable line."""

    processes: frozenset[str]
    mounts: frozenset[str]
    namespaces: frozenset[str]
    links: frozenset[str]
    cgroups: frozenset[str]
    tables: frozenset[str]
    loop_devices: frozenset[str] = frozenset()


def snapshot(prefix: str = "") -> Snapshot:
    """Return the objects that exist now. `prefix` limits processes, mounts and cgroups to one lab.

    Network interfaces, named network namespaces and nftables tables are those of the host's own
    namespace.
    """
    return Snapshot(
        processes=frozenset(_processes(prefix)),
        mounts=frozenset(_mounts(prefix)),
        namespaces=frozenset(
            name for name in _names(Path("/run/netns")) if not name.startswith(TEST_NAMESPACES)
        ),
        links=frozenset(_names(Path("/sys/class/net"))),
        cgroups=frozenset(_cgroups(prefix)),
        tables=frozenset(_tables()),
        loop_devices=frozenset(loop_devices(prefix)),
    )


def difference(before: Snapshot, after: Snapshot) -> list[str]:
    """Return one line for each object that is new in `after`.

    If there are no lines, nothing was left behind.
    """
    lines = []
    for kind in msgspec.structs.fields(Snapshot):
        new = getattr(after, kind.name) - getattr(before, kind.name)
        lines += [f"{kind.name}: {item}" for item in sorted(new)]
    return lines


def _processes(prefix: str) -> list[str]:
    """Return the processes of daemons, shims, lab machines and containers.

    A shim is a process that starts containers and continues to run without the daemon. Processes
    on lab machines and in containers are recognized by their process id namespace, because it
    differs from that of this process.
    """
    here = os.readlink("/proc/self/ns/pid")
    found = []
    for pid in process.pids():
        with contextlib.suppress(OSError):
            command = _command(pid)
            elsewhere = os.readlink(f"/proc/{pid}/ns/pid") != here
            ours = pid != os.getpid() and any(word in command for word in _OURS)
            if process.of(pid) and (elsewhere or ours) and _belongs(pid, command, prefix):
                found.append(f"{pid} {command}")
    return found


def _belongs(pid: int, command: str, prefix: str) -> bool:
    if not prefix or f"/{prefix}/" in command:
        return True
    return any(
        f"/{prefix}/" in line for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    )


def _command(pid: int) -> str:
    raw = Path(f"/proc/{pid}/cmdline").read_bytes()
    return raw.replace(b"\0", b" ").decode(errors="replace").strip()


def _mounts(prefix: str) -> list[str]:
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [line.split(" ", 3)[3] for line in lines if not prefix or f"/{prefix}/" in line]


def _names(directory: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return os.listdir(directory)
    return []


def _cgroups(prefix: str) -> list[str]:
    if prefix:
        return [str(path) for path in cgroups.present(prefix)]
    return [
        directory
        for hierarchy in cgroups.hierarchies()
        for directory, _, _ in os.walk(hierarchy)
        if directory != str(hierarchy)
    ]


def loop_devices(prefix: str) -> list[str]:
    """Return the files that back the loop devices of a lab."""
    files = []
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        with contextlib.suppress(OSError):
            files.append(path.read_text().strip())
    return [file for file in files if not prefix or f"/{prefix}/" in file]


def _tables() -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        done = subprocess.run(["nft", "list", "tables"], capture_output=True, check=False)
        return done.stdout.decode().splitlines()
    return []
