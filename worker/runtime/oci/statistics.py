"""Describes the resource usage of a container, in the form that runc's `events` prints.

Does no I/O.
"""

from typing import Any

from worker.runtime.cgroups import CgroupUsage


def stats_event(identity: str, usage: CgroupUsage) -> dict[str, Any]:
    """Return the event "stats" of container `identity`. A limit of 0 means that there is none."""
    memory = usage.memory_stat
    return {
        "type": "stats",
        "id": identity,
        "data": {
            "cpu": {
                "usage": {
                    "total": usage.cpu_ns,
                    "user": usage.cpu_user_ns,
                    "kernel": usage.cpu_system_ns,
                },
                "throttling": {
                    "periods": usage.periods,
                    "throttledPeriods": usage.throttled_periods,
                    "throttledTime": usage.throttled_ns,
                },
            },
            "memory": {
                "cache": memory.get("cache", memory.get("file", 0)),
                "usage": {"usage": usage.memory, "limit": usage.memory_limit},
                "raw": memory,
            },
            "pids": {"current": usage.pids, "limit": usage.pids_limit},
            "blkio": {
                "ioServiceBytesRecursive": _rows(usage, "read_bytes", "write_bytes"),
                "ioServicedRecursive": _rows(usage, "reads", "writes"),
            },
        },
    }


def _rows(usage: CgroupUsage, read: str, write: str) -> list[dict[str, Any]]:
    return [
        {"major": disk.major, "minor": disk.minor, "op": operation, "value": getattr(disk, field)}
        for disk in usage.disks
        for operation, field in (("Read", read), ("Write", write))
    ]
