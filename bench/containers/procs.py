"""Reads from /proc which resources processes and the kernel use."""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

_TICKS = os.sysconf("SC_CLK_TCK")
# Slabs that only cache files are not included, because the kernel frees them when memory is short.
_KERNEL = ("SUnreclaim:", "KernelStack:", "PageTables:", "Percpu:")
_CGROUPS = Path("/sys/fs/cgroup")
_PARENTS = ("shoal-keeper", "containerd-shim")  # processes whose children are containers


class Memory(NamedTuple):
    """Memory in MB. `pss` divides shared pages among the processes that map them."""

    pss: float
    rss: float


def mentioning(text: str) -> list[int]:
    """Return the processes with `text` in their command line, except for this one."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit() and int(entry) != os.getpid():
            with contextlib.suppress(OSError):
                if text.encode() in Path(f"/proc/{entry}/cmdline").read_bytes():
                    found.append(int(entry))
    return found


def name(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


def memory(pids: Iterable[int]) -> Memory:
    """Return the total memory of the processes `pids`."""
    sizes, texts = {"Pss:": 0.0, "Rss:": 0.0}, set()
    for pid in pids:
        with contextlib.suppress(OSError):
            texts.add(Path(f"/proc/{pid}/smaps_rollup").read_text())
    # `texts` is a set, because processes that share all their memory have the same text, and must
    # count only once.
    for text in texts:
        for line in text.splitlines():
            words = line.split()
            if words[0] in sizes:
                sizes[words[0]] += int(words[1]) / 1024
    return Memory(sizes["Pss:"], sizes["Rss:"])


def kernel_memory() -> float:
    """Return the memory that the kernel of this machine uses for its own objects, in MB."""
    lines = [line.split() for line in Path("/proc/meminfo").read_text().splitlines()]
    return sum(int(words[1]) for words in lines if words[0] in _KERNEL) / 1024


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU seconds that the processes and their ended children have used so far.

    Ended containers do not count.
    """
    ticks = 0
    for pid in pids:
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            end = 13 if name(pid) in _PARENTS else 15  # the fields 13 and 14 are for ended children
            ticks += sum(int(field) for field in fields[11:end])
    return ticks / _TICKS


def descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def mounts(pid: int) -> int:
    """Return the number of mounts in the process's mount namespace."""
    return len(Path(f"/proc/{pid}/mounts").read_text().splitlines())


def cgroups(parent: str) -> int:
    """Return the number of cgroups directly under `parent`, with cgroup v1 in all hierarchies."""
    directories = (_CGROUPS / parent, *_CGROUPS.glob(f"*/{parent}"))
    return sum(path.is_dir() for directory in directories for path in directory.glob("*"))


def remove_cgroup(parent: str) -> None:
    """Remove an empty cgroup, with cgroup v1 in all hierarchies."""
    for path in (_CGROUPS / parent, *_CGROUPS.glob(f"*/{parent}")):
        with contextlib.suppress(OSError):
            path.rmdir()
