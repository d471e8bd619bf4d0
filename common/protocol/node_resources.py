"""Messages about the memory and disk space of a node."""

import msgspec

REPORTED_TASKS_MAX = 1000


class TaskMemory(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The memory of one running task in bytes, without caches that the kernel can drop."""

    task_id: str
    service_id: str
    used: int
    # The next three are not used.
    peak: int = 0
    start_peak: int = 0
    is_warming_up: bool = False
    image_size: int = 0  # on the disk


class ResourceReport(msgspec.Struct, frozen=True, kw_only=True, tag="resources"):
    """What a node has left for tasks. All sizes are in bytes."""

    memory_total: int
    memory_available: int  # what tasks can still get before the kernel kills one of them
    disk_total: int  # 0: not known
    disk_available: int  # what is free above the reserve, or can be freed without a loss
    tasks: tuple[TaskMemory, ...] = ()  # at most REPORTED_TASKS_MAX, the largest ones
    swap_free: int = 0
    is_guarded: bool = True  # False: `resource_guards` is off, so the scheduler ignores the report
