"""Measures the memory of the machine, which may itself be a container, as with LXC.

In such a machine, /proc/meminfo may describe the host. But the top cgroup that the machine sees
has its limit, and contains the daemon and all containers. The top cgroup of a host has no limit.
"""

import os
from typing import NamedTuple

from worker.runtime.cgroups.base import ROOT, parse_key_values, parse_limit, read, read_or_default

_PROC = "/proc"


class Swap(NamedTuple):
    """The bytes of a machine's swap."""

    total: int = 0
    free: int = 0


def machine_memory(root: str = ROOT) -> int:
    """Return the bytes of memory that the machine has."""
    return _top_limit(root) or _physical_memory()


def available_memory(root: str = ROOT, proc: str = _PROC) -> int:
    """Return the bytes of memory that processes can still get without swapping.

    This includes the caches that the kernel can drop. The value is measured at each call.
    """
    available = _meminfo(proc, "MemAvailable") + _zfs_cache(proc)
    if limit := _top_limit(root):
        available = min(available, max(limit - _unreclaimable(root), 0))
    return available


def swap_space(root: str = ROOT, proc: str = _PROC) -> Swap:
    """Return the machine's swap. One with a limit has none: what it may use is not known."""
    if _top_limit(root):
        return Swap()
    return Swap(_meminfo(proc, "SwapTotal"), _meminfo(proc, "SwapFree"))


def free_swap(root: str = ROOT, proc: str = _PROC) -> int:
    """Return the bytes that the kernel is ready to swap out; 0 if that is not known."""
    if read_or_default(f"{proc}/sys/vm/swappiness", "").strip() == "0":
        return 0
    return swap_space(root, proc).free


def _physical_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _meminfo(proc: str, name: str) -> int:
    with open(f"{proc}/meminfo") as file:
        for line in file:
            if line.startswith(f"{name}:"):
                return int(line.split()[1]) * 1024
    return 0


def _zfs_cache(proc: str) -> int:
    """Return what the ARC of ZFS gives back on demand. MemAvailable counts it as used."""
    try:
        with open(f"{proc}/spl/kstat/zfs/arcstats") as file:
            rows = [line.split() for line in file]
    except OSError:  # ZFS is not loaded
        return 0
    sizes = {row[0]: int(row[-1]) for row in rows if row[:1] in (["size"], ["c_min"])}
    return max(sizes.get("size", 0) - sizes.get("c_min", 0), 0)


def _top_limit(root: str) -> int:
    """Return the memory limit of the top cgroup, or 0 if it allows all physical memory."""
    version_1 = read_or_default(f"{root}/memory/memory.limit_in_bytes", "")
    limit = parse_limit(version_1 or read_or_default(f"{root}/memory.max", "max"))
    return limit if limit < _physical_memory() else 0


def _unreclaimable(root: str) -> int:
    """Return the memory of the top cgroup, without the caches of files and directories."""
    if os.path.exists(f"{root}/memory.current"):
        stat = parse_key_values(read(f"{root}/memory.stat"))
        caches = stat["active_file"] + stat["inactive_file"] + stat["slab_reclaimable"]
        return int(read(f"{root}/memory.current")) - caches
    stat = parse_key_values(read(f"{root}/memory/memory.stat"))
    # Version 1 does not say which of the kernel's memory is cache. If there is much, most of it is.
    kernel = int(read_or_default(f"{root}/memory/memory.kmem.usage_in_bytes", "0"))
    caches = stat["total_active_file"] + stat["total_inactive_file"] + kernel
    return int(read(f"{root}/memory/memory.usage_in_bytes")) - caches
