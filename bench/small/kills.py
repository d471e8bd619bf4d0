"""Finds out from the kernel whose processes it has killed for lack of memory.

Its log omits kills that come in quick succession, and a cgroup's counter goes with the container.
So this module reads both.
"""

import collections
import contextlib
import os
import re
from pathlib import Path

from lab import cgroups

_KILL = re.compile(r"oom-kill:.*task_memcg=([^,]*),task=([^,]*),")


class Kills:
    """Counts the kills in the cgroups of one lab, from now on."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._log = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
        os.lseek(self._log, 0, os.SEEK_END)
        self._logged = collections.Counter[str]()
        self._before = self._read_counters()
        self._counted = collections.Counter[str]()

    def update(self) -> None:
        self._counted |= self._read_counters() - self._before
        while True:
            try:
                line = os.read(self._log, 8192).decode(errors="replace")
            except BlockingIOError:
                return
            except BrokenPipeError:  # the log has overwritten lines that were not read yet
                continue
            match = _KILL.search(line)
            if match and match[1].startswith(f"/{self._prefix}/"):
                self._logged[Path(match[1]).name] += 1

    def close(self) -> None:
        os.close(self._log)

    def by_cgroup(self) -> collections.Counter[str]:
        """Return the number of kills by the last part of the cgroup's path."""
        return self._logged | self._counted

    def _read_counters(self) -> collections.Counter[str]:
        counts = collections.Counter[str]()
        for hierarchy in cgroups.hierarchies():
            for name in ("memory.oom_control", "memory.events.local"):
                if not (hierarchy / self._prefix / name).exists():
                    continue
                for directory, _, _ in os.walk(hierarchy / self._prefix):
                    with contextlib.suppress(OSError):
                        words = Path(directory, name).read_text().split()
                        counts[Path(directory).name] += int(words[words.index("oom_kill") + 1])
        return counts
