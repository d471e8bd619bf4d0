"""Names the cgroups that the memory guard can limit, and reads and limits the memory of cgroups.

    PARENT/ID               a stateful task, the proxy, or a standalone container
    PARENT/task-X/ID        any other task
    PARENT/all-builds/ID    a step of a build, or a container of a backup

The cgroups between PARENT and the containers are called slots. The guard's limits are set on them,
so that a container's own cgroup has only the limits that its user has set: a JVM sizes its heap by
those. Containers that 0.6.0 has started have their slots in PARENT/fence.
"""

import contextlib
import os
import re
from typing import NamedTuple

from worker.runtime.cgroups.base import (
    CgroupWrite,
    Hierarchy,
    parse_key_values,
    parse_limit,
    read,
    read_or_default,
    write,
)

BUILDS = "all-builds"
_FENCE = "fence"
_SLOT = re.compile(rf"(?:.*/)?(?:(task-[0-9a-f]{{16}})|{BUILDS}|{_FENCE}/builds)")
_V2_CACHES = ("active_file", "inactive_file", "slab_reclaimable")
_V1_UNLIMITED = 1 << 62  # version 1 shows nearly 2**63 if there is no limit
_CHARGE_BATCH = 1 << 20  # the kernel counts memory in batches, so use may stop short of a limit
_LARGEST_PAGE = 1 << 16


def task_slot(container_id: str) -> str:
    """Return the name of a task's slot. Monitoring tools take a whole id for a container."""
    return f"task-{container_id[:16]}"


def slot_of(cgroup: str) -> str:
    """Return the slot around a container's cgroup, or "" if it has none."""
    slot = os.path.dirname(cgroup)
    return slot if _SLOT.fullmatch(slot) else ""


def own_slot(cgroup: str) -> str:
    """Return the slot that only the container in `cgroup` uses, or "" if it has none."""
    match = _SLOT.fullmatch(os.path.dirname(cgroup))
    return match[0] if match and match[1] else ""


def parents_of(cgroup: str) -> list[str]:
    """Return the cgroups above a container's slot, or above its own cgroup, up to PARENT."""
    slot = slot_of(cgroup)
    parent = os.path.dirname(slot or cgroup)
    if slot and os.path.basename(parent) == _FENCE:
        return [parent, os.path.dirname(parent)]
    return [parent]


class MemoryUsage(NamedTuple):
    """The bytes of a cgroup that the kernel cannot free by dropping caches."""

    held: int = 0  # in RAM
    swapped: int = 0

    @property
    def total(self) -> int:
        return self.held + self.swapped


class MemoryLimit(NamedTuple):
    """The limits of a slot in bytes. Version 2 limits swap by itself, version 1 only the total."""

    memory: int
    total: int
    swap: int | None = None  # None: the machine has no swap


class OomState(NamedTuple):
    """What a cgroup's files say about a lack of memory."""

    at_own_limit: bool  # the cgroup has reached its own limit, and not only one above it
    waiting: bool  # its processes wait for memory, because of `--oom-kill-disable`


class MemoryController:
    """The memory files of the cgroups. All methods block, and raise OSError."""

    def __init__(self, hierarchy: Hierarchy) -> None:
        self._hierarchy = hierarchy
        self._is_v1 = hierarchy.version == 1
        self._root = f"{hierarchy.root}/memory" if self._is_v1 else hierarchy.root
        self._limit_file = "memory.limit_in_bytes" if self._is_v1 else "memory.max"
        self._swap_file = "memory.memsw.limit_in_bytes" if self._is_v1 else "memory.swap.max"
        self._unlimited = "-1" if self._is_v1 else "max"

    def usage(self, path: str) -> MemoryUsage:
        directory = f"{self._root}/{path}"
        stat = parse_key_values(read(f"{directory}/memory.stat"))
        if self._is_v1:
            # The kernel's own memory is left out: version 1 does not say how much of it is cache.
            held = stat.get("total_rss", 0) + stat.get("total_shmem", 0)
            return MemoryUsage(held, stat.get("total_swap", 0))
        caches = sum(stat.get(key, 0) for key in _V2_CACHES)
        held = max(int(read(f"{directory}/memory.current")) - caches, 0)
        return MemoryUsage(held, int(read_or_default(f"{directory}/memory.swap.current", "0")))

    def limit(self, path: str) -> int:
        """Return the limit of a cgroup in bytes, or 0 if it has none."""
        limit = parse_limit(read(f"{self._root}/{path}/{self._limit_file}"))
        return 0 if limit >= _V1_UNLIMITED else limit

    def set_limit(self, slot: str, limit: MemoryLimit) -> None:
        """Limit the memory and the swap of a slot.

        The kernel first drops caches. If the slot still has more, version 1 refuses with EBUSY, and
        version 2 kills.
        """
        if not self._is_v1:
            self._write_swap(slot, self._unlimited if limit.swap is None else str(limit.swap))
            self._write(slot, self._limit_file, str(limit.memory))
            return
        # The limit of the total may never be below that of the memory.
        self._write_swap(slot, self._unlimited)
        self._write(slot, self._limit_file, str(min(limit.memory, limit.total)))
        if limit.swap is not None:
            self._write_swap(slot, str(limit.total))

    def lift(self, slot: str) -> None:
        """Remove the limits of a slot, if it still exists."""
        with contextlib.suppress(OSError):
            self._write_swap(slot, self._unlimited)
            self._write(slot, self._limit_file, self._unlimited)

    def hide_slot_limit(self, cgroup: str, machine_memory: int) -> None:
        """Let the programs of a container find the machine's memory, whatever its slot's limit is.

        Version 1 shows the limits above a cgroup in `memory.stat`. A JVM looks there unless its own
        cgroup has a limit below the machine's memory.
        """
        if self._is_v1 and not self.limit(cgroup):
            self._write(cgroup, self._limit_file, str(machine_memory - _LARGEST_PAGE))

    def make_slot(self, slot: str) -> None:
        """Create a slot whose limit includes the cgroup in it, as it always does since 5.11."""
        if not self._is_v1:
            self._hierarchy.make_parent(slot)
            return
        os.makedirs(f"{self._root}/{slot}", 0o755, exist_ok=True)
        if read(f"{self._root}/{slot}/memory.use_hierarchy").strip() == "0":
            self._write(slot, "memory.use_hierarchy", "1")

    def slots(self, parent: str) -> list[str]:
        """Return the paths of the slots in `parent`, and in the fence of 0.6.0."""
        paths = []
        for directory in (parent, os.path.join(parent, _FENCE)):
            with contextlib.suppress(FileNotFoundError):
                names = os.listdir(f"{self._root}/{directory}")
                paths += [os.path.join(directory, name) for name in names]
        return [path for path in paths if _SLOT.fullmatch(path)]

    def oom_state(self, path: str) -> OomState:
        directory = f"{self._root}/{path}"
        if not self._is_v1:
            # Unlike `oom_kill`, `oom` is counted in the cgroup whose limit was reached.
            events = parse_key_values(read(f"{directory}/memory.events"))
            return OomState(at_own_limit=events.get("oom", 0) > 0, waiting=False)
        limit = self.limit(path)
        lowest = parse_key_values(read(f"{directory}/memory.stat"))["hierarchical_memory_limit"]
        peak = int(read_or_default(f"{directory}/memory.max_usage_in_bytes", "0"))
        control = parse_key_values(read(f"{directory}/memory.oom_control"))
        reached = 0 < limit <= min(lowest, peak + _CHARGE_BATCH)
        return OomState(reached, waiting=reached and bool(control.get("oom_kill_disable")))

    def _write_swap(self, path: str, value: str) -> None:
        # The file is missing if the kernel does not count swap.
        self._write(path, self._swap_file, value, optional=True)

    def _write(self, path: str, file: str, value: str, *, optional: bool = False) -> None:
        write(f"{self._root}/{path}/{file}", CgroupWrite("memory", file, value, optional))
