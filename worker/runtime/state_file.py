"""Stores when a container started and ended, and the id of its first process.

The shim (the process that starts containers and outlives the daemon) writes this record. If it is
killed, the next shim process uses the record to find the container.
"""

import contextlib
import json
import os
import sys
from typing import Any, NamedTuple

from worker.runtime import syscalls as sc

NAME = "keeper.json"


class ProcessRecord(NamedTuple):
    """The record of a container's start and end.

    `exit_code` is None if the container runs, or if the code is unknown.
    """

    pid: int
    start_time: int  # in ticks since the boot; shows whether another process now has the pid
    boot_id: str
    started_ns: int
    finished_ns: int = 0
    exit_code: int | None = None
    oom_killed: bool = False
    # Name of the process that was last killed for lack of memory; "" if unknown.
    oom_process: str = ""
    oom_pid: int = 0


def save(directory: str, record: ProcessRecord) -> None:
    """Replace the record in one step. If this process is killed, the old or new record remains.

    The record is not synced to the disk. After a power cut, the container has ended anyway, and the
    boot id in the record shows that.
    """
    temporary = f"{directory}/.{NAME}"
    with open(temporary, "w") as file:
        json.dump(record._asdict(), file)
    os.rename(temporary, f"{directory}/{NAME}")


def load(directory: str) -> ProcessRecord | None:
    """Return the record; None if it is missing or cannot be read. A damaged file is renamed."""
    path = f"{directory}/{NAME}"
    try:
        with open(path, "rb") as file:
            data = file.read()
    except FileNotFoundError:
        return None
    except OSError as error:
        write_shim_log(f"cannot read {path}: {error.strerror}")
        return None
    try:
        return _checked(json.loads(data))
    except (ValueError, TypeError, RecursionError) as error:
        if data:  # after a power cut, the file may be empty; then there is nothing to keep
            quarantine_file(path, error)
    return None


def _checked(fields: dict[str, Any]) -> ProcessRecord:
    """Return a record with these fields. Raises TypeError if they are not those of a record."""
    kept = ProcessRecord(**fields)
    for name, value in kept._asdict().items():
        wanted = str if name in ("boot_id", "oom_process") else int
        if not isinstance(value, wanted) and not (name == "exit_code" and value is None):
            raise TypeError(f"{name} is {value!r:.80}")
        if isinstance(value, int) and value.bit_length() > (31 if name == "pid" else 63):
            raise TypeError(f"{name} is too large")
    return kept


def quarantine_file(path: str, why: object) -> None:
    """Rename a damaged file, so that nothing overwrites it."""
    aside, number = f"{path}.damaged", 1
    while os.path.lexists(aside):
        number += 1
        aside = f"{path}.damaged-{number}"
    with contextlib.suppress(OSError):
        os.rename(path, aside)
    write_shim_log(
        f"{path} is damaged ({why}), and is now called {os.path.basename(aside)}; nothing to do"
    )


def write_shim_log(text: str) -> None:
    """Write a line to the log of the shim process. Do nothing if the disk is full."""
    with contextlib.suppress(OSError):
        sys.stderr.write(f"{text}\n")


def delete(directory: str) -> None:
    """Delete the record. If it has to stay, the next shim process reports the end again."""
    with contextlib.suppress(OSError):
        os.unlink(f"{directory}/{NAME}")


def boot_id() -> str:
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()


def process_start_ticks(pid: int) -> int:
    """Return the time at which a process started, in ticks since the boot.

    Raises FileNotFoundError or ProcessLookupError if the process does not exist.
    """
    return int(_stat(pid)[19])


def _stat(pid: int) -> list[str]:
    """Return what the kernel tells about a process, from its state on (proc_pid_stat(5), field 3).

    The process's name comes before that. The kernel cuts it after 15 bytes, so its end may not be
    valid text.
    """
    with open(f"/proc/{pid}/stat", errors="replace") as file:
        return file.read().rpartition(")")[2].split()


def zombie_status(record: ProcessRecord) -> int | None:
    """Return the wait status of a process that has ended, but is not reaped yet.

    Return None for other processes.
    """
    try:
        fields = _stat(record.pid)
    except (FileNotFoundError, ProcessLookupError):
        return None
    if fields[0] != "Z" or int(fields[19]) != record.start_time:
        return None
    return int(fields[49])


def non_child_exit_status(pidfd: int, record: ProcessRecord | None) -> int | None:
    """Return the wait status of another process's child; None if it is not known (yet)."""
    known = sc.pidfd_exit_status(pidfd)
    return zombie_status(record) if known is None and record is not None else known


def is_alive(record: ProcessRecord) -> bool:
    """Whether the process in `record` still runs. A zombie does not count as running."""
    if record.finished_ns or record.boot_id != boot_id():
        return False
    try:
        fields = _stat(record.pid)
    except (FileNotFoundError, ProcessLookupError):
        return False
    return int(fields[19]) == record.start_time and fields[0] not in "ZX"
