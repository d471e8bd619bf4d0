"""Messages about the memory and disk space of a node, and about what their shortage has cost."""

import datetime as dt
import enum

import msgspec


class ServiceMemory(msgspec.Struct, frozen=True, kw_only=True):
    """The memory of a service's tasks on one node, without caches that the kernel can drop."""

    service_id: str
    used: int  # bytes that its tasks use now, together
    task_peak: int  # the most bytes that one of its tasks has used recently


class ResourceReport(msgspec.Struct, frozen=True, kw_only=True, tag="resources"):
    """What a node has left for tasks. All sizes are in bytes."""

    memory_total: int
    memory_available: int  # what tasks can still get before the kernel kills one of them
    disk_total: int
    disk_available: int  # what is free above the reserve, or can be freed without a loss
    services: tuple[ServiceMemory, ...] = ()


class ShortageKind(enum.Enum):
    TASK_MEMORY = "task-memory"  # the kernel killed a process at its container's own limit
    NODE_MEMORY = "node-memory"  # the kernel killed a process because the node had no more
    DISK_RECLAIMED = "disk-reclaimed"  # the node deleted what it can make again
    DISK_EVICTION = "disk-eviction"  # the node stopped the container that was filling its disk


class Consumer(msgspec.Struct, frozen=True, kw_only=True):
    """A task, a standalone container, a build or a backup that takes memory or disk space."""

    name: str  # that of the service or container, or "a build", "a backup"
    service_id: str = ""
    task_id: str = ""
    before: int = 0  # bytes, or inodes, some minutes earlier
    now: int = 0


class Shortage(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that a lack of memory or disk space has caused on a node."""

    kind: ShortageKind
    at: dt.datetime
    victim: Consumer | None = None
    process: str = ""  # the name of the killed process, if it is known
    grower: Consumer | None = None  # what had grown most
    inodes: bool = False  # the disk lacked inodes, not bytes
    detail: str = ""  # what was deleted, or where the container was writing


class CountedShortage(msgspec.Struct, frozen=True, kw_only=True):
    """A shortage that has struck the same victim `count` times in a row."""

    id: str  # that of its incident, so that a repeated report changes nothing
    first_at: dt.datetime
    count: int
    latest: Shortage
