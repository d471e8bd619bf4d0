"""Tracks how far one follower has copied the leader's log.

    PROBE ──> REPLICATE        the follower has accepted an append message
    REPLICATE ──> PROBE        it rejected an append message, or may need a snapshot
    other modes ──> SNAPSHOT   it needs entries that were removed from the log
    SNAPSHOT ──> REPLICATE     it has the whole snapshot
    SNAPSHOT ──> PROBE         it accepts no more parts, or the snapshot cannot be read

PROBE sends one append message at a time, to find the last common entry. REPLICATE sends many append
messages without waiting for each reply. SNAPSHOT sends parts of a snapshot.

`match` is the index of the last entry that the follower certainly has. `next` is the index of the
next entry to send.
"""

import collections
import enum

from manager.raft.message import SnapshotMeta


class ReplicationMode(enum.Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class FollowerProgress:
    """The leader's information about one follower."""

    def __init__(
        self, *, next_index: int, now: int, window: int, window_bytes: int, chunks_bytes: int
    ) -> None:
        """All times are in ticks.

        `window`, `window_bytes` and `chunks_bytes` limit the data that the follower has not
        confirmed yet.
        """
        self.match = 0
        self.next = next_index
        self.mode = ReplicationMode.PROBE
        self.heard_at = now
        # When the follower last had all committed entries, or sent a reply that waits for its disk.
        self.synced_at = now
        self.answered_round = 0
        self.snapshot: SnapshotMeta | None = None
        self.offset = 0  # position of the next snapshot part to send
        self._wanted = 0  # the follower has the snapshot up to this position
        self._asked = 0  # position in the snapshot that the follower has last requested
        self._repeated = False  # whether the part at `_wanted` was already sent again
        self._moved_at = now  # time at which `_wanted` last grew
        self._window = window
        self._window_bytes = window_bytes
        self._chunks_bytes = chunks_bytes
        # Last index and size of each append message with entries that is not confirmed yet.
        self._unconfirmed: collections.deque[tuple[int, int]] = collections.deque()
        self._unconfirmed_bytes = 0
        # True: wait for the reply to a probe or to the last snapshot part before sending more.
        self._waiting = False
        self._sent_at = now

    @property
    def can_send(self) -> bool:
        """Whether another message may be sent to the follower now."""
        if self.mode is ReplicationMode.REPLICATE:
            return (
                len(self._unconfirmed) < self._window
                and self._unconfirmed_bytes < self._window_bytes
            )
        if (
            self.mode is ReplicationMode.SNAPSHOT
            and self.offset - self._wanted >= self._chunks_bytes
        ):
            return False
        return not self._waiting

    def on_append_sent(self, last_index: int, size: int) -> None:
        """Record an append message that was sent. Its last entry is `last_index`.

        If the message has no entries, `last_index` is its `previous_index`.
        """
        if self.mode is ReplicationMode.REPLICATE:
            if last_index >= self.next:
                self.next = last_index + 1
                self._unconfirmed.append((last_index, size))
                self._unconfirmed_bytes += size
        else:
            self._waiting = True

    def on_chunk_sent(self, size: int, now: int) -> None:
        if self.offset == self._wanted:
            self._sent_at = now
        self._go_to(self.offset + size)

    def on_accepted(self, index: int) -> bool:
        """Record that the follower has all entries up to `index`. Return whether this was new."""
        while self._unconfirmed and self._unconfirmed[0][0] <= index:
            self._unconfirmed_bytes -= self._unconfirmed.popleft()[1]
        news = index > self.match
        self.match = max(self.match, index)
        self.next = max(self.next, index + 1)
        if self.mode is ReplicationMode.PROBE or (
            self.mode is ReplicationMode.SNAPSHOT
            and self.snapshot
            and self.match >= self.snapshot.index
        ):
            self._become(ReplicationMode.REPLICATE)
            self.next = self.match + 1
        return news

    def on_rejected(self, index: int, hint: int) -> None:
        """Record that the follower lacks the leader's entry `index`.

        `hint` is the highest possible index of the last common entry of both logs.
        """
        if self.mode is ReplicationMode.PROBE and hint < index == self.match == self.next - 1:
            # The follower has lost entries that it had confirmed, as when its machine is restored
            # from a snapshot. If the reply is only old, the next probe shows that.
            self.match = 0
        if index <= self.match:
            return  # an old reply
        if self.mode is ReplicationMode.REPLICATE:
            self.enter_probe_mode()
        elif self.mode is ReplicationMode.PROBE and self.next - 1 == index:
            self.next = max(min(index, hint + 1), self.match + 1)
            self._waiting = False

    def mark_active(self, now: int) -> None:
        self.heard_at = now

    def allow_next_probe(self) -> None:
        """Stop waiting for the reply to a probe, because the follower answers other messages."""
        if self.mode is ReplicationMode.PROBE:
            self._waiting = False

    def enter_snapshot_mode(self, meta: SnapshotMeta, now: int) -> None:
        self._become(ReplicationMode.SNAPSHOT)
        self.snapshot = meta
        self.offset = self._wanted = self._asked = 0
        self._repeated = False
        self._moved_at = now

    def on_chunk_requested(self, index: int, offset: int, now: int) -> None:
        """Record that the follower requests the part of snapshot `index` at `offset`."""
        if (
            self.mode is not ReplicationMode.SNAPSHOT
            or not self.snapshot
            or self.snapshot.index != index
        ):
            return
        self._asked = min(offset, self.snapshot.size)
        if self._asked > self._wanted:
            self._wanted = self._asked
            self._repeated = False
            self._moved_at = self._sent_at = now
            self._go_to(max(self.offset, self._wanted))
        elif self._asked == self._wanted and not self._repeated:
            # The follower did not accept a part. It repeats its request after each later part, but
            # only the first repetition counts.
            self._repeated = True
            self._sent_at = now
            self.offset = self._wanted
            self._waiting = False

    def resend_overdue_chunks(self, now: int, patience: int) -> None:
        """If sent parts are not accepted for `patience` ticks, send them again."""
        flying = self._waiting or self.offset > self._wanted
        if self.mode is ReplicationMode.SNAPSHOT and flying and now - self._sent_at >= patience:
            self.offset = self._wanted = self._asked
            self._sent_at = now
            self._waiting = False

    def is_snapshot_stalled(self, now: int, patience: int) -> bool:
        """Whether a snapshot is being sent, but has made no progress for `patience` ticks."""
        return self.mode is ReplicationMode.SNAPSHOT and now - self._moved_at > patience

    def _go_to(self, offset: int) -> None:
        """Continue to send the snapshot at `offset`. After the last part, wait for the reply."""
        self.offset = offset
        self._waiting = self.snapshot is not None and offset >= self.snapshot.size

    def enter_probe_mode(self) -> None:
        """Stop sending entries or a snapshot, and find out again what the follower needs."""
        self._become(ReplicationMode.PROBE)
        self.next = self.match + 1

    def _become(self, mode: ReplicationMode) -> None:
        self.mode = mode
        self.snapshot = None
        self._waiting = False
        self._unconfirmed.clear()
        self._unconfirmed_bytes = 0
