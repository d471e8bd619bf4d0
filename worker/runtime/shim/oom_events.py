"""Finds out from the kernel's log which processes were killed for lack of memory.

This module uses only the standard library, because the shim (the process that starts containers
and outlives the daemon) imports it.
"""

import os
import re
from collections import deque
from typing import NamedTuple

KMSG = "/dev/kmsg"
_RECORD = 8192  # size in bytes of the longest record in the kernel's log
_KEPT = 64
# "oom-kill:constraint=…,oom_memcg=/shoal/ID,task_memcg=/shoal/ID,task=NAME,pid=N,uid=N"
# (dump_oom_victim in mm/oom_kill.c). The expression finds the last `pid=`, because the process's
# name may contain another one.
# No part of the pattern passes the word that ends it. Otherwise, a search could take cubic time.
_LINE = re.compile(
    r"^[^;\n]*;oom-kill:(?:(?!,task_memcg=).)*,task_memcg=(/(?:(?!,task=).)*)"
    r",task=(.*),pid=(\d{1,10}),uid=\d+$",
    re.MULTILINE,
)
_ESCAPED = re.compile(r"\\x([0-9a-f]{2})")


class OomVictim(NamedTuple):
    """A process that was killed for lack of memory. `pid` is its id on the machine."""

    name: str
    pid: int


def parse_kmsg_record(record: str) -> tuple[str, OomVictim] | None:
    """Return the cgroup and the killed process from a record of /dev/kmsg.

    Return None if the record does not report a kill.
    """
    match = _LINE.search(record)
    if match is None:
        return None
    return match[1], OomVictim(_printable(match[2]), int(match[3]))


def _printable(name: str) -> str:
    """Return a name from the kernel's log, with a question mark for each byte written as \\xNN."""
    return _ESCAPED.sub("?", name)


class OomLog:
    """Reads new records of the kernel's log.

    Access to the log needs CAP_SYSLOG, or the sysctl kernel.dmesg_restrict = 0. Without access,
    this class finds nothing.
    """

    def __init__(self, path: str = KMSG) -> None:
        self._fd = -1
        self._killed: deque[tuple[str, OomVictim]] = deque(maxlen=_KEPT)
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            os.lseek(self._fd, 0, os.SEEK_END)
        except OSError:
            self.close()

    def take_victims(self, cgroup: str) -> list[OomVictim]:
        """Return the processes that were killed in `cgroup` and below since the last call."""
        self._read()
        inside = f"/{cgroup}/"
        taken = [entry for entry in self._killed if inside in f"{entry[0]}/"]
        for entry in taken:
            self._killed.remove(entry)
        return [killed for _, killed in taken]

    def _read(self) -> None:
        while self._fd >= 0:
            try:
                record = os.read(self._fd, _RECORD)
            except BrokenPipeError:  # records were overwritten; continue with the oldest one
                continue
            except BlockingIOError:
                return
            except OSError:
                self.close()
                return
            if not record:
                return
            found = parse_kmsg_record(record.decode(errors="replace"))
            if found is not None:
                self._killed.append(found)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
