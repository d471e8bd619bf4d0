"""Measures the memory of the machine, which may itself be a container, as with LXC.

In such a machine, /proc/meminfo may describe the host. But the top cgroup that the machine sees
has its limit, and contains the daemon and all containers. The top cgroup of a host has no limit.
"""

import os
import re
from collections.abc import Callable
from typing import NamedTuple

from worker.runtime.cgroups.base import ROOT, parse_key_values, parse_limit, read_or_default

_PROC = "/proc"
_Read = Callable[[str], str]  # returns the text of a file; "" if it is missing


class Swap(NamedTuple):
    """The bytes of a machine's swap."""

    total: int = 0
    free: int = 0


class OpenFiles:
    """Reads files of the kernel again and again. Keeping them open halves the cost."""

    def __init__(self) -> None:
        self._descriptors: dict[str, int] = {}

    def read(self, path: str) -> str:
        """Return the present text of a file, or "" if it is missing."""
        if path not in self._descriptors:
            try:
                self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                return ""
        data = b""
        try:
            while piece := os.pread(self._descriptors[path], 1 << 14, len(data)):
                data += piece
        except OSError:  # the file is gone, perhaps with its kernel module
            os.close(self._descriptors.pop(path))
            raise
        return data.decode()

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def _read_once(path: str) -> str:
    return read_or_default(path, "")


def machine_memory(root: str = ROOT) -> int:
    """Return the bytes of memory that the machine has."""
    return _top_limit(root, _read_once) or _physical_memory()


def available_memory(root: str = ROOT, proc: str = _PROC, read: _Read = _read_once) -> int:
    """Return the bytes of memory that processes can still get without swapping.

    This includes the caches that the kernel can drop. The value is measured at each call.
    """
    available = _meminfo(read(f"{proc}/meminfo"), "MemAvailable") + _zfs_cache(proc, read)
    if limit := _top_limit(root, read):
        available = min(available, max(limit - _unreclaimable(root, read), 0))
    return available


def swap_space(root: str = ROOT, proc: str = _PROC, read: _Read = _read_once) -> Swap:
    """Return the machine's swap. One with a limit has none: what it may use is not known."""
    if _top_limit(root, read):
        return Swap()
    meminfo = read(f"{proc}/meminfo")
    return Swap(_meminfo(meminfo, "SwapTotal"), _meminfo(meminfo, "SwapFree"))


def free_swap(root: str = ROOT, proc: str = _PROC) -> int:
    """Return the bytes that the kernel is ready to swap out; 0 if that is not known."""
    if _read_once(f"{proc}/sys/vm/swappiness").strip() == "0":
        return 0
    return swap_space(root, proc).free


def _physical_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _meminfo(text: str, name: str) -> int:
    match = re.search(rf"^{name}: *(\d+)", text, re.MULTILINE)
    return int(match[1]) * 1024 if match else 0


def _zfs_cache(proc: str, read: _Read) -> int:
    """Return what the ARC of ZFS gives back on demand. MemAvailable counts it as used."""
    try:
        rows = [line.split() for line in read(f"{proc}/spl/kstat/zfs/arcstats").splitlines()]
    except OSError:
        return 0
    sizes = {row[0]: int(row[-1]) for row in rows if row[:1] in (["size"], ["c_min"])}
    return max(sizes.get("size", 0) - sizes.get("c_min", 0), 0)


def _top_limit(root: str, read: _Read) -> int:
    """Return the memory limit of the top cgroup, or 0 if it allows all physical memory."""
    version_1 = read(f"{root}/memory/memory.limit_in_bytes")
    limit = parse_limit(version_1 or read(f"{root}/memory.max") or "max")
    return limit if limit < _physical_memory() else 0


def _unreclaimable(root: str, read: _Read) -> int:
    """Return the memory of the top cgroup, without the caches of files and directories."""
    if current := read(f"{root}/memory.current"):
        stat = parse_key_values(read(f"{root}/memory.stat"))
        return int(current) - stat["active_file"] - stat["inactive_file"] - stat["slab_reclaimable"]
    stat = parse_key_values(read(f"{root}/memory/memory.stat"))
    # Version 1 does not say which of the kernel's memory is cache. If there is much, most of it is.
    kernel = int(read(f"{root}/memory/memory.kmem.usage_in_bytes") or 0)
    caches = stat["total_active_file"] + stat["total_inactive_file"] + kernel
    return int(read(f"{root}/memory/memory.usage_in_bytes")) - caches
