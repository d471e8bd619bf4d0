"""Decides when to take the next snapshot. Does no I/O.

Each snapshot writes the whole state, even if little has changed. So after a large snapshot, the
next one comes later. There is an upper limit, because all entries since the last snapshot are in
memory, and are applied again at each start. For the same reason, a small state gets a short log.
"""

from manager.raft.config import RaftConfig


def is_snapshot_due(config: RaftConfig, entries: int, size: int, last_size: int) -> bool:
    """Whether to take a new snapshot.

    `entries` is the number of log entries since the last snapshot, and `size` is their size.
    `last_size` is the size of the last snapshot. Both sizes are in bytes.
    """
    if size >= max(config.snapshot_log_bytes_min, 2 * last_size):
        return True
    least = config.snapshot_log_bytes
    limit = min(max(least, last_size // 2), least * config.snapshot_stretch_max)
    return size >= limit or entries * least >= config.snapshot_entries * limit
