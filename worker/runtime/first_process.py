"""Finds the first process of a container among those in its cgroup.

The shim (the process that starts containers and outlives the daemon) stores a record of each
container. With this module, a new shim finds the process even if that record is damaged or
missing.
"""

import contextlib
from collections.abc import Iterable
from typing import NamedTuple

from worker.runtime import state_file

_SHIM = "shoal-keeper"  # name of a container's first process until it executes its program


class Process(NamedTuple):
    """A process in the container's cgroup."""

    pid: int
    parent: int
    start_time: int
    name: str = ""


def running_processes(pids: Iterable[int]) -> list[Process]:
    """Return those of the processes `pids` that still run. Zombies do not count as running."""
    found = []
    for pid in pids:
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", errors="replace") as file:
            head, _, rest = file.read().rpartition(")")
            fields = rest.split()
            if fields[0] not in "ZX":
                name = head.partition("(")[2]
                found.append(Process(pid, int(fields[1]), int(fields[19]), name))
    return found


def find_first_process(
    processes: list[Process], kept: state_file.ProcessRecord | None, *, missing: bool
) -> Process | None:
    """Return the container's first process, or None if it has ended or was never started.

    Does no I/O.

    `kept` is the last stored record. Its pid or start time may have one wrong digit. Without a
    record (None), the oldest process whose parent is not in the cgroup counts.

    `missing`: whether the record's file does not exist. The shim process may then have died
    while it started the container. So a process that has not executed the container's command yet
    does not count.
    """
    if kept is not None:
        known = (kept.pid, kept.start_time)
        return max(
            (process for process in processes if _is_of(process, kept)),
            key=lambda process: (process.pid, process.start_time) == known,
            default=None,
        )
    inside = {process.pid for process in processes}
    eldest = min(
        (process for process in processes if process.parent not in inside),
        key=lambda process: (process.start_time, process.pid),
        default=None,
    )
    has_begun = eldest is not None and eldest.name != _SHIM
    return eldest if has_begun or not missing else None


def _is_of(process: Process, kept: state_file.ProcessRecord) -> bool:
    pairs = ((process.pid, kept.pid), (process.start_time, kept.start_time))
    return any(one == other for one, other in pairs) and all(_is_near(*pair) for pair in pairs)


def _is_near(one: int, other: int) -> bool:
    """Whether two numbers have the same length, and differ in at most one digit."""
    first, second = str(one), str(other)
    return len(first) == len(second) and sum(map(str.__ne__, first, second)) <= 1
