"""Names the cgroups of the memory fence, and reads and limits the memory of cgroups.

    PARENT/ID                   a stateful task, the proxy, or a standalone container
    PARENT/fence/task-X/ID      any other task
    PARENT/fence/builds/ID      a step of a build, or a container of a backup

The cgroups between `fence` and the containers are called slots. The node's limits are set on them,
so that a container's own cgroup has only the limits that its user has set.
"""

import contextlib
import os
import re
from typing import NamedTuple

from worker.runtime.cgroups.base import (
    CgroupWrite,
    Hierarchy,
    mkdir,
    parse_key_values,
    parse_limit,
    read,
    read_or_default,
    write,
)

FENCE = "fence"
BUILDS = "builds"
_IN_SLOT = re.compile(rf"((?:.*/)?{FENCE})/(?:{BUILDS}|task-[0-9a-f]+)/[0-9a-f]+")
_V2_CACHES = ("active_file", "inactive_file", "slab_reclaimable")
_V1_UNLIMITED = 1 << 62  # version 1 shows nearly 2**63 if there is no limit
_CHARGE_BATCH = 1 << 20  # the kernel counts memory in batches, so use may stop short of a limit


def task_slot(container_id: str) -> str:
    """Return the name of a task's slot. Monitoring tools take a whole id for a container."""
    return f"task-{container_id[:16]}"


def fence_of(cgroup: str) -> str:
    """Return the fence around a container's cgroup, or "" if the container is outside."""
    match = _IN_SLOT.fullmatch(cgroup)
    return match[1] if match else ""


def own_slot(cgroup: str) -> str:
    """Return the slot that only the container in `cgroup` uses, or "" if it has none."""
    slot = os.path.dirname(cgroup)
    return slot if fence_of(cgroup) and os.path.basename(slot) != BUILDS else ""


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

    def held(self, path: str) -> int:
        """Return the bytes of a cgroup that the kernel cannot free by dropping caches."""
        directory = f"{self._root}/{path}"
        stat = parse_key_values(read(f"{directory}/memory.stat"))
        if self._is_v1:
            # The kernel's own memory is left out: version 1 does not say how much of it is cache.
            return stat.get("total_rss", 0) + stat.get("total_shmem", 0)
        caches = sum(stat.get(key, 0) for key in _V2_CACHES)
        return max(int(read(f"{directory}/memory.current")) - caches, 0)

    def limit(self, path: str) -> int:
        """Return the limit of a cgroup in bytes, or 0 if it has none."""
        limit = parse_limit(read(f"{self._root}/{path}/{self._limit_file}"))
        return 0 if limit >= _V1_UNLIMITED else limit

    def set_limit(self, path: str, limit: int) -> None:
        """Limit the memory of a cgroup, but not its swap. 0 removes the limit.

        The kernel first drops caches. If the cgroup still has more than `limit`, version 1 refuses
        with EBUSY, and version 2 kills.
        """
        unlimited = "-1" if self._is_v1 else "max"
        self._write(path, self._limit_file, str(limit or unlimited))

    def pass_on_reservation(self, path: str, reserved: int) -> None:
        """Let reservations below `path` count. In version 2, each ancestor's caps them."""
        if not self._is_v1:
            self._write(path, "memory.low", str(reserved))

    def count_children(self, path: str) -> None:
        """Let the limit of a new cgroup include those below it, as it always does since 5.11."""
        if self._is_v1 and read(f"{self._root}/{path}/memory.use_hierarchy").strip() == "0":
            self._write(path, "memory.use_hierarchy", "1")

    def make_slot(self, slot: str) -> None:
        """Create as much of a slot as its limit needs. The runtime creates the rest."""
        if self._is_v1:
            mkdir(f"{self._root}/{slot}")
        else:
            self._hierarchy.make_parent(slot)

    def slots(self, fence: str) -> list[str]:
        """Return the paths of the slots in a fence; none if the fence does not exist."""
        try:
            with os.scandir(f"{self._root}/{fence}") as entries:
                return [f"{fence}/{entry.name}" for entry in entries if entry.is_dir()]
        except FileNotFoundError:
            return []

    def lift(self, fence: str) -> None:
        """Remove the limits of a fence and of its slots."""
        for path in (fence, *self.slots(fence)):
            with contextlib.suppress(OSError):  # its container has just ended
                self.set_limit(path, 0)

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

    def _write(self, path: str, file: str, value: str) -> None:
        write(f"{self._root}/{path}/{file}", CgroupWrite("memory", file, value))
