"""Identifies processes by their id and start time, because the kernel reuses ids."""

import contextlib
import os
import select
from pathlib import Path

import msgspec

from common import linux_calls
from common.disk import atomic_files


class Process(msgspec.Struct, frozen=True):
    """A process of this computer. `started` is its start time, in clock ticks since boot."""

    pid: int
    started: int

    @property
    def alive(self) -> bool:
        """Whether this process still has a thread. A zombie process does not count."""
        return _start_of(self.pid) == self.started

    def signal(self, number: int) -> None:
        """Send a signal. Does nothing if the process has ended."""
        with contextlib.suppress(ProcessLookupError):
            descriptor = linux_calls.pidfd_open(self.pid)
            try:
                if self.alive:
                    linux_calls.pidfd_send_signal(descriptor, number)
            finally:
                os.close(descriptor)

    def wait(self, deadline_s: float) -> bool:
        """Wait for the end of the process. Return False if it still runs after `deadline_s`."""
        try:
            descriptor = linux_calls.pidfd_open(self.pid)
        except ProcessLookupError:
            return True
        try:
            if not self.alive:
                return True
            poll = select.poll()
            poll.register(descriptor, select.POLLIN)
            return bool(poll.poll(deadline_s * 1000))
        finally:
            os.close(descriptor)


# Earlier results of `find_inside`, because a search reads all of /proc
_found_inside: dict[tuple[Process, int], Process | None] = {}


def of(pid: int) -> Process | None:
    """Return the process that has this id now, or None."""
    started = _start_of(pid)
    return None if started is None else Process(pid, started)


def record(path: Path, process: Process) -> None:
    """Write a process to a file, so that a later run of the lab finds it."""
    atomic_files.replace(path, msgspec.json.encode(process))


def recorded(path: Path) -> Process | None:
    """Return the process that `record` wrote to `path`, or None if no such process runs."""
    try:
        process = msgspec.json.decode(path.read_bytes(), type=Process)
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    return process if process.alive else None


def inside(init: Process) -> dict[int, Process]:
    """Return the processes of a lab machine, except those in containers.

    `init` is the machine's first process.

    The keys are the process ids that the machine itself sees.
    """
    try:
        namespace = os.readlink(f"/proc/{init.pid}/ns/pid")
    except OSError:
        return {}
    found: dict[int, Process] = {}
    for pid in pids():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/ns/pid") == namespace and (process := of(pid)):
                found[_inner_pid(pid)] = process
    return found


def tree(root: Process) -> set[Process]:
    """Return `root` and its descendants. For a lab machine, these include the containers."""
    children: dict[int, list[Process]] = {}
    for pid in pids():
        if fields := _stat(pid):
            children.setdefault(int(fields[1]), []).append(Process(pid, int(fields[19])))
    found = [root]
    for parent in found:
        found.extend(children.pop(parent.pid, ()))
    return set(found)


def find_inside(init: Process, pid: int) -> Process | None:
    """Return the process that has the id `pid` inside a lab machine, or None."""
    known = _found_inside.get((init, pid))
    if known is None or not known.alive:
        known = _found_inside[init, pid] = inside(init).get(pid)
    return known


def pids() -> list[int]:
    """Return the ids of all processes in /proc."""
    return [int(name) for name in os.listdir("/proc") if name.isdecimal()]


def _inner_pid(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("NSpid:"):
            return int(line.split()[-1])
    raise ProcessLookupError(f"no NSpid for process {pid}")


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the program's name; none if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return []


def _start_of(pid: int) -> int | None:
    fields = _stat(pid)
    if not fields:
        return None
    # The state is that of the first thread. While others remain, they keep all files open.
    has_ended = fields[0] in "ZX" and int(fields[17]) <= 1
    return None if has_ended else int(fields[19])
