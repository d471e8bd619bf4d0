"""Notices that the kernel's table of connections (conntrack) is full."""

from pathlib import Path

from worker.network.netns import read_sysctl

_NEARLY = 0.9
_STATISTICS = Path("/proc/thread-self/net/stat/nf_conntrack")


def count_evictions(statistics: str) -> int:
    """Return how many connections the kernel has forgotten to make room. Does no I/O.

    `statistics` has a line of names, and a line of hexadecimal numbers for each CPU. The column
    `drop` is of no use here, because it also counts packets that were dropped for other reasons.
    """
    names, *rows = [line.split() for line in statistics.splitlines()] or [[]]
    if "early_drop" not in names:
        return 0
    return sum(int(row[names.index("early_drop")], 16) for row in rows)


class ConntrackCapacity:
    """Reads the state of the table in the calling thread's namespace."""

    def __init__(self) -> None:
        self._evictions: int | None = None

    def size_if_full(self) -> int:
        """Return the table's size if it is nearly full, or was full since the last call; else 0."""
        count, size = (
            int(read_sysctl(f"net.netfilter.nf_conntrack_{name}") or 0) for name in ("count", "max")
        )
        before = self._evictions
        try:
            self._evictions = count_evictions(_STATISTICS.read_text())
        except OSError:  # a kernel without CONFIG_NF_CONNTRACK_PROCFS
            self._evictions = 0
        overflowed = before is not None and self._evictions > before
        return size if overflowed or count >= _NEARLY * size else 0
