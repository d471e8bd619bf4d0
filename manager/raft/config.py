"""Defines the settings of a Raft member, such as its time-outs and limits."""

import msgspec

from common.config import RaftTiming


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a Raft member.

    Times are in milliseconds, and are rounded to whole ticks. Sizes are in bytes.
    """

    tick_ms: int = 50
    heartbeat_ms: int = 100
    election_min_ms: int = 500
    election_max_ms: int = 1000
    # After a stall, election time-outs grow at most by this factor (see patience.py). They return
    # to normal when no leader has been slow for `calm_ms`.
    election_stretch_max: int = 8
    calm_ms: int = 240_000
    # A leader hands over if one write to its disk takes this much longer than on a majority.
    disk_stall_ms: int = 5_000
    # Maximum size of the entries in one append message. A larger entry is sent alone.
    append_bytes: int = 1 << 20
    # If a follower has not confirmed this many append messages with entries, or this many bytes of
    # entries, the leader waits before it sends more.
    window: int = 64
    window_bytes: int = 8 << 20
    # Size of the parts in which a snapshot is sent. Each part is one frame of the snapshot's file.
    chunk_bytes: int = 256 << 10
    chunk_window: int = 8  # maximum number of unconfirmed snapshot parts to one follower
    # Maximum size of received snapshot parts that wait to be written to disk.
    receive_bytes_max: int = 8 << 20
    # If a follower accepts no part of a snapshot for this long, the leader stops sending it.
    snapshot_stall_ms: int = 30_000
    # Maximum size of the log entries that are kept for followers that receive a snapshot.
    transfer_log_bytes: int = 64 << 20
    entry_bytes_max: int = 8 << 20
    # Size of uncommitted entries above which new proposals are refused
    uncommitted_bytes_max: int = 64 << 20
    snapshot_entries: int = 10_000  # number of applied entries after which a new snapshot is taken
    # A new snapshot is taken when the entries applied since the last one have this size
    # (see snapshot_policy.py).
    snapshot_log_bytes: int = 32 << 20
    # From this size on, it is also taken when these entries are twice as large as the last one.
    snapshot_log_bytes_min: int = 4 << 20
    # `snapshot_entries` and `snapshot_log_bytes` grow with the size of the last snapshot, up to
    # this factor.
    snapshot_stretch_max: int = 4
    # After a snapshot, this many of the log entries before it are kept, for followers that are
    # slightly behind.
    keep_entries: int = 1_000
    # Maximum total size of the entries that `keep_entries` keeps. A single entry can have several
    # megabytes.
    keep_bytes: int = 8 << 20
    # Maximum size of a snapshot from the leader; a larger one is refused
    snapshot_bytes_max: int = 1 << 30
    # Maximum number of entries that a learner may lack when it gets its vote.
    promote_lag_max: int = 1_000
    # Maximum size of the entries that a learner may lack when it gets its vote
    promote_lag_bytes: int = 8 << 20
    apply_batch: int = 256  # number of entries applied before the event loop does other work
    # Maximum size of the entries that are applied before the event loop does other work. Applying
    # this much takes tens of milliseconds.
    apply_bytes: int = 256 << 10

    @classmethod
    def from_timing(cls, timing: RaftTiming) -> "RaftConfig":
        """Return the default settings with the heartbeat and election times from `timing`."""
        return cls(
            tick_ms=max(timing.heartbeat_ms // 2, 1),
            heartbeat_ms=timing.heartbeat_ms,
            election_min_ms=timing.election_min_ms,
            election_max_ms=timing.election_max_ms,
        )

    @property
    def heartbeat_ticks(self) -> int:
        return max(self.heartbeat_ms // self.tick_ms, 1)

    @property
    def disk_stall_ticks(self) -> int:
        return max(self.disk_stall_ms // self.tick_ms, 2 * self.election_max_ticks)

    @property
    def snapshot_stall_ticks(self) -> int:
        return max(self.snapshot_stall_ms // self.tick_ms, self.election_max_ticks)

    @property
    def election_min_ticks(self) -> int:
        return max(self.election_min_ms // self.tick_ms, 2)

    @property
    def election_max_ticks(self) -> int:
        return max(self.election_max_ms // self.tick_ms, self.election_min_ticks + 1)

    @property
    def patience_max_ticks(self) -> int:
        return (self.election_stretch_max - 1) * self.election_min_ticks

    @property
    def calm_ticks(self) -> int:
        return self.calm_ms // self.tick_ms

    @property
    def lease_ticks(self) -> int:
        """Return the number of ticks for which a member refuses to vote after its leader's message.

        This does not apply to a transfer of leadership. The result is less than the shortest
        election time-out, because members receive the leader's last heartbeat at slightly different
        times. When the first of them starts an election, the others should already be free to vote
        for it.
        """
        return max(self.election_min_ticks - 2, 1)
