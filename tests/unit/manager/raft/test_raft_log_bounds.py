"""Tests how much of the Raft log stays after a snapshot, in entries and in bytes."""

import pytest

from manager.raft.log import RaftLog
from manager.raft.message import Entry, EntryKind


def log_of(*sizes: int) -> RaftLog:
    """Return a log whose entries 1, 2 … have these sizes, and are all applied."""
    entries = [
        Entry(index, 1, EntryKind.DATA, b"x" * size) for index, size in enumerate(sizes, start=1)
    ]
    log = RaftLog(0, 0, None, entries)
    log.commit = log.applied = len(entries)
    return log


@pytest.mark.parametrize(
    ("entries_max", "bytes_max", "base"),
    [
        pytest.param(10, 1000, 0, id="all of a small log"),
        pytest.param(2, 1000, 3, id="limited number of entries"),
        pytest.param(10, 25, 3, id="limited number of bytes"),
        pytest.param(10, 5, 5, id="nothing, if the last entry is too large"),
        pytest.param(0, 1000, 5, id="nothing, if the limit is 0"),
    ],
)
def test_compaction_keeps_the_newest_entries_within_both_limits(
    entries_max: int, bytes_max: int, base: int
) -> None:
    log = log_of(10, 10, 10, 10, 10)
    log.compact(log.tail_start_index(5, entries_max, bytes_max))
    assert log.base_index == base
    assert log.bytes == 10 * (5 - base)


def test_compaction_limits_the_total_size_of_large_entries() -> None:
    """An entry can have megabytes, so a thousand of them must not stay in memory."""
    log = log_of(*[1_000] * 50)
    log.compact(log.tail_start_index(50, 1_000, 8_000))
    assert log.bytes == 8_000
