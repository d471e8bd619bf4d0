"""Messages about the memory and disk space of a node, and about what their shortage has cost."""

import datetime as dt
import enum

import msgspec

REPORTED_TASKS_MAX = 1000


class TaskMemory(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The memory of one running task in bytes, without caches that the kernel can drop."""

    task_id: str
    service_id: str
    used: int
    peak: int = 0  # the most that it has held for some seconds, in the last minutes
    start_peak: int = 0  # the same for the first minutes of its life; 0: not known
    is_warming_up: bool = False  # these first minutes have not passed yet
    image_size: int = 0  # on the disk


class ResourceReport(msgspec.Struct, frozen=True, kw_only=True, tag="resources"):
    """What a node has left for tasks. All sizes are in bytes."""

    memory_total: int
    memory_available: int  # what tasks can still get before the kernel kills one of them
    disk_total: int  # 0: not known
    disk_available: int  # what is free above the reserve, or can be freed without a loss
    tasks: tuple[TaskMemory, ...] = ()  # at most REPORTED_TASKS_MAX, the largest ones
    is_guarded: bool = True  # False: `resource_guards` is off, so the scheduler ignores the report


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
