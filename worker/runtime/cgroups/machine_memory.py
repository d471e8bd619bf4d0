"""Measures the memory of the machine, which may itself be a container, as with LXC.

In such a machine, /proc/meminfo may describe the host. But the top cgroup that the machine sees
has its limit, and contains the daemon and all containers. The top cgroup of a host has no limit.
"""

import os

from worker.runtime.cgroups.base import ROOT, parse_key_values, parse_limit, read, read_or_default

_MEMINFO = "/proc/meminfo"


def machine_memory(root: str = ROOT) -> int:
    """Return the bytes of memory that the machine has."""
    return _top_limit(root) or _physical_memory()


def available_memory(root: str = ROOT) -> int:
    """Return the bytes of memory that processes can still get without swapping.

    This includes the caches that the kernel can drop. The value is measured at each call.
    """
    available = _kernel_estimate()
    if limit := _top_limit(root):
        available = min(available, max(limit - _unreclaimable(root), 0))
    return available


def _physical_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _kernel_estimate() -> int:
    with open(_MEMINFO) as file:
        for line in file:
            if line.startswith("MemAvailable:"):
                return int(line.split()[1]) * 1024
    return 0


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
