"""The state of a Raft leader: progress of its followers, pending reads, transfer of leadership.

This state is created when an election is won, and dropped when leadership is lost. So no data of
one term can affect another term.
"""

from collections.abc import Callable

import msgspec

from common.errors import Conflict
from manager.raft import quorum
from manager.raft.config import RaftConfig
from manager.raft.follower_progress import FollowerProgress, ReplicationMode
from manager.raft.log import RaftLog
from manager.raft.message import (
    AnyMessage,
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
)

# Maximum number of snapshots that are kept for followers, besides the newest two. Each snapshot can
# have a gigabyte.
PINNED_MAX = 4


class SnapshotChunkRequest(msgspec.Struct, frozen=True):
    """A request to read one part of a snapshot from disk, and to send it to `target`."""

    target: str
    term: int
    meta: SnapshotMeta
    offset: int
    length: int


class LeadershipTransfer(msgspec.Struct):
    """A transfer of leadership to another member."""

    target: str
    # Time in ticks. If the transfer is not complete at this time, it has failed, and this member
    # continues to lead.
    deadline: int


class LeaderState:
    """The state of this member while it leads one term."""

    def __init__(
        self,
        *,
        member_id: str,
        term: int,
        config: RaftConfig,
        log: RaftLog,
        send: Callable[[AnyMessage], None],
        now: int,
    ) -> None:
        """`now` is the current time in ticks, like all times in this class."""
        self.progress: dict[str, FollowerProgress] = {}
        self.transfer: LeadershipTransfer | None = None
        self.chunks: list[SnapshotChunkRequest] = []
        # Confirmed requests for a read: (token, index to apply before the read)
        self.reads_done: list[tuple[int, int]] = []
        self.uncommitted_bytes = 0
        self._id = member_id
        self._term = term
        self._config = config
        self._log = log
        self._send = send
        self._now = now
        self._round = 0
        self._reads_wanted: list[int] = []
        # Requests for a read that wait for replies to a heartbeat: (number of the heartbeat, token,
        # index)
        self._reads_asked: list[tuple[int, int, int]] = []
        self._announce = False
        self.update_follower_set()

    def update_follower_set(self) -> None:
        """Track the progress of the other members in the newest configuration, and only of them."""
        members = [m.id for m in self._log.configuration.members if m.id != self._id]
        kept = self.progress
        self.progress = {member: kept.get(member) or self._new_progress() for member in members}
        self._release_reads()  # they may have waited only for a member that was removed

    def _new_progress(self) -> FollowerProgress:
        config = self._config
        next_index = self._log.last_index + 1
        chunks_bytes = config.chunk_window * config.chunk_bytes
        return FollowerProgress(
            next_index=next_index,
            now=self._now,
            window=config.window,
            window_bytes=config.window_bytes,
            chunks_bytes=chunks_bytes,
        )

    # Time

    def tick(self, now: int, missed: int = 0) -> bool:
        """Send due messages, and check time-outs. After `missed` ticks, heartbeats are due.

        Return False if no majority of the voters is active (see `is_follower_active`).
        """
        self._now = now
        if not quorum.has_majority(self._voters, self.is_follower_active):
            return False
        if self.transfer and now >= self.transfer.deadline:
            self.transfer = None
        if missed or now % self._config.heartbeat_ticks == 0:
            self._send_heartbeats(missed * self._config.tick_ms)
            self._hand_over()
        for progress in self.progress.values():
            if progress.match >= self._log.commit:
                progress.synced_at = now
            progress.resend_overdue_chunks(now, self._config.election_max_ticks)
            if progress.is_snapshot_stalled(now, self._config.snapshot_stall_ticks):
                progress.enter_probe_mode()
        return True

    def is_follower_active(self, member_id: str) -> bool:
        """Whether the member has answered the leader within the last election time-out.

        This is always true for the leader itself. If the leader or the member is new, it is true
        until the first election time-out has passed.
        """
        if member_id == self._id:
            return True
        progress = self.progress.get(member_id)
        return progress is not None and (
            self._now - progress.heard_at <= self._config.election_max_ticks
        )

    def is_follower_healthy(self, member_id: str) -> bool:
        """Like `is_follower_active`, but not with a hung disk, although heartbeats work."""
        progress = self.progress.get(member_id)
        waited = self._now - progress.synced_at if progress else 0
        return self.is_follower_active(member_id) and waited <= self._config.snapshot_stall_ticks

    def is_follower_replicating(self, member_id: str) -> bool:
        """Like `is_follower_healthy`, but only once it has confirmed entries to this leader."""
        return self.is_follower_healthy(member_id) and self._matched(member_id) > 0

    @property
    def _voters(self) -> tuple[str, ...]:
        return self._log.configuration.voters

    def _send_heartbeats(self, stalled_ms: int = 0) -> None:
        for target, progress in self.progress.items():
            commit = min(progress.match, self._log.commit)
            self._send(Heartbeat(self._id, target, self._term, commit, self._round, stalled_ms))

    # Replies

    def on_append_reply(self, reply: AppendReply) -> None:
        progress = self.progress.get(reply.source)
        if progress is None or reply.index > self._log.last_index:
            return
        progress.mark_active(self._now)
        progress.synced_at = self._now
        if reply.rejected:
            hint, _ = self._log.conflict_hint(reply.hint_index, reply.hint_term)
            progress.on_rejected(reply.index, hint)
        elif progress.on_accepted(reply.index):
            self.advance_commit()
            self._hand_over()

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        progress = self.progress.get(reply.source)
        if progress is None:
            return
        progress.mark_active(self._now)
        progress.answered_round = max(progress.answered_round, min(reply.round, self._round))
        progress.allow_next_probe()
        if progress.mode is ReplicationMode.REPLICATE and progress.match < self._log.last_index:
            # The last append messages may have been lost, so ask the follower whether it has their
            # entries.
            self._send_append(reply.source, progress, ask=True)
        self._release_reads()

    def on_snapshot_reply(self, reply: SnapshotReply) -> None:
        if progress := self.progress.get(reply.source):
            progress.mark_active(self._now)
            progress.synced_at = self._now
            progress.on_chunk_requested(reply.index, reply.offset, self._now)

    # Log

    def advance_commit(self) -> None:
        """Commit the entries that a majority has on disk.

        The leader itself counts only for entries that it has synced.

        Only entries of the current term are committed in this way (thesis 3.6.2, figure 3.7).
        Entries of earlier terms are committed together with them.
        """
        log = self._log
        index = quorum.highest_quorum_value(self._voters, self._matched)
        before = log.commit
        if log.term_at(index) == self._term and log.commit_to(index):
            self._announce = True
            committed = log.slice(max(before, log.base_index) + 1, log.commit)
            self.uncommitted_bytes -= sum(len(entry.data) for entry in committed)
            self.uncommitted_bytes = max(self.uncommitted_bytes, 0)

    def _matched(self, member_id: str) -> int:
        if member_id == self._id:
            return self._log.stable
        progress = self.progress.get(member_id)
        return progress.match if progress else 0

    @property
    def has_committed_in_term(self) -> bool:
        """Whether an entry of this term is committed.

        Until then, the commit index may be too low.
        """
        return self._log.term_at(self._log.commit) == self._term

    @property
    def has_unannounced_commit(self) -> bool:
        """Whether the followers have not been told yet which entries were committed last."""
        return self._announce

    def replicate(self, snapshot: SnapshotMeta | None, *, announce: bool) -> None:
        """Send each follower the data that it lacks, within the limits for unconfirmed data.

        Append messages also contain the commit index. With `announce`, a new commit index is sent
        even without new entries.
        """
        sent = [
            self._replicate(target, progress, snapshot, self._announce and announce)
            for target, progress in self.progress.items()
        ]
        if announce or all(sent):
            self._announce = False

    def _replicate(
        self, target: str, progress: FollowerProgress, snapshot: SnapshotMeta | None, announce: bool
    ) -> bool:
        """Send messages to one follower. Return whether an append message was sent."""
        announced = False
        while progress.can_send:
            if progress.mode is ReplicationMode.SNAPSHOT:
                self._request_chunk(target, progress)
                continue
            if self._log.term_at(progress.next - 1) is None:
                if snapshot is None or not self.is_follower_active(target):
                    return announced
                progress.enter_snapshot_mode(snapshot, self._now)
                continue
            pending = progress.next <= self._log.last_index
            if not pending and progress.mode is ReplicationMode.REPLICATE and not announce:
                return announced
            if not pending and announced:
                return announced
            self._send_append(target, progress)
            announced = True
        return announced

    def _send_append(self, target: str, progress: FollowerProgress, *, ask: bool = False) -> None:
        log = self._log
        previous = progress.next - 1
        previous_term = log.term_at(previous)
        if previous_term is None:
            # An append message was lost, and its entries have been removed from the log since. The
            # follower needs a snapshot.
            progress.enter_probe_mode()
            return
        last = previous if ask else log.last_index
        entries = log.slice(progress.next, last, self._config.append_bytes)
        message = Append(
            source=self._id,
            target=target,
            term=self._term,
            previous_index=previous,
            previous_term=previous_term,
            commit=log.commit,
            entries=entries,
        )
        self._send(message)
        size = sum(len(entry.data) for entry in entries)
        progress.on_append_sent(entries[-1].index if entries else previous, size)

    def _request_chunk(self, target: str, progress: FollowerProgress) -> None:
        meta = progress.snapshot
        assert meta is not None
        length = min(self._config.chunk_bytes, meta.size - progress.offset)
        self.chunks.append(SnapshotChunkRequest(target, self._term, meta, progress.offset, length))
        progress.on_chunk_sent(length, self._now)

    @property
    def pinned_snapshots(self) -> tuple[SnapshotMeta, ...]:
        """Return the snapshots that are being sent to followers.

        If there are more than PINNED_MAX, return only the oldest ones.
        """
        sent = {p.snapshot.index: p.snapshot for p in self.progress.values() if p.snapshot}
        return tuple(sent[index] for index in sorted(sent)[:PINNED_MAX])

    # Reads (thesis 6.4)

    def request_read_index(self, token: int) -> None:
        """Request an index for a read.

        The state at this index contains all writes that were confirmed before this call.
        """
        self._reads_wanted.append(token)

    def confirm_pending_reads(self) -> None:
        """Start one round of heartbeats for all waiting reads, if `has_committed_in_term`."""
        if not self._reads_wanted or not self.has_committed_in_term:
            return
        self._round += 1
        index = self._log.commit
        self._reads_asked.extend((self._round, token, index) for token in self._reads_wanted)
        self._reads_wanted.clear()
        self._send_heartbeats()
        self._release_reads()

    def _release_reads(self) -> None:
        if not self._reads_asked:
            return
        answered = quorum.highest_quorum_value(self._voters, self._answered)
        while self._reads_asked and self._reads_asked[0][0] <= answered:
            _, token, index = self._reads_asked.pop(0)
            self.reads_done.append((token, index))

    def _answered(self, member_id: str) -> int:
        if member_id == self._id:
            return self._round
        progress = self.progress.get(member_id)
        return progress.answered_round if progress else 0

    # Transfer of leadership (thesis 3.10)

    def start_transfer(self, target: str) -> str:
        """Start to transfer leadership to `target`, and return its id.

        If `target` is "", the reachable voter with the most complete log is chosen.

        Raises Conflict if `target` cannot take over, or if no member can.
        """
        voters = [
            voter for voter in self._voters if voter != self._id and self.is_follower_active(voter)
        ]
        if target and target not in voters:
            raise Conflict(f"manager {target} cannot lead: it has no vote or cannot be reached")
        if not voters:
            raise Conflict("no other manager can be reached that could lead")
        target = target or max(voters, key=self._matched)
        self.transfer = LeadershipTransfer(target, self._now + self._config.election_max_ticks)
        self._hand_over()
        return target

    def _hand_over(self) -> None:
        if self.transfer and self._matched(self.transfer.target) == self._log.last_index:
            self._send(TimeoutNow(self._id, self.transfer.target, self._term))
