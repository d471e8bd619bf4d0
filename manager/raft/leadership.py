"""The state of a Raft leader: progress of its followers, pending reads, transfer of leadership.

This state is created when an election is won, and dropped when leadership is lost. So no data of
one term can affect another term.
"""

from collections.abc import Callable

import msgspec

from common.errors import Conflict
from manager.raft import quorum
from manager.raft.config import RaftConfig
from manager.raft.log import Log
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
from manager.raft.progress import Mode, Progress

# Maximum number of snapshots that are kept for followers, besides the newest two. Each snapshot can
# have a gigabyte.
PINNED_MAX = 4


class ChunkRequest(msgspec.Struct, frozen=True):
    """A request to read one part of a snapshot from disk, and to send it to `target`."""

    target: str
    term: int
    meta: SnapshotMeta
    offset: int
    length: int


class Transfer(msgspec.Struct):
    """A transfer of leadership to another member."""

    target: str
    # Time in ticks. If the transfer is not complete at this time, it has failed, and this member
    # continues to lead.
    deadline: int


class Leadership:
    """The state of this member while it leads one term."""

    def __init__(
        self,
        *,
        member_id: str,
        term: int,
        config: RaftConfig,
        log: Log,
        send: Callable[[AnyMessage], None],
        now: int,
    ) -> None:
        """`now` is the current time in ticks, like all times in this class."""
        self.progress: dict[str, Progress] = {}
        self.transfer: Transfer | None = None
        self.chunks: list[ChunkRequest] = []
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
        self.follow_configuration()

    def follow_configuration(self) -> None:
        """Track the progress of the other members in the newest configuration, and only of them."""
        members = [m.id for m in self._log.configuration.members if m.id != self._id]
        kept = self.progress
        self.progress = {member: kept.get(member) or self._new_progress() for member in members}
        self._release_reads()  # they may have waited only for a member that was removed

    def _new_progress(self) -> Progress:
        config = self._config
        next_index = self._log.last_index + 1
        chunks_bytes = config.chunk_window * config.chunk_bytes
        return Progress(
            next_index=next_index,
            now=self._now,
            window=config.window,
            window_bytes=config.window_bytes,
            chunks_bytes=chunks_bytes,
        )

    # Time

    def tick(self, now: int) -> bool:
        """Send due messages, and check time-outs.

        Return False if no majority of the voters is active (see `is_active`).
        """
        self._now = now
        if not quorum.reached(self._voters, self.is_active):
            return False
        if self.transfer and now >= self.transfer.deadline:
            self.transfer = None
        if now % self._config.heartbeat_ticks == 0:
            self._send_heartbeats()
            self._hand_over()
        for progress in self.progress.values():
            if progress.match >= self._log.commit:
                progress.synced_at = now
            progress.repeat_late_chunks(now, self._config.election_max_ticks)
            if progress.is_stalled(now, self._config.snapshot_stall_ticks):
                progress.probe()
        return True

    def is_active(self, member_id: str) -> bool:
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

    def is_healthy(self, member_id: str) -> bool:
        """Like `is_active`, but not for a follower with a hung disk, which answers heartbeats."""
        progress = self.progress.get(member_id)
        waited = self._now - progress.synced_at if progress else 0
        return self.is_active(member_id) and waited <= self._config.snapshot_stall_ticks

    def is_following(self, member_id: str) -> bool:
        """Like `is_healthy`, but only after the member has confirmed entries to this leader."""
        return self.is_healthy(member_id) and self._matched(member_id) > 0

    @property
    def _voters(self) -> tuple[str, ...]:
        return self._log.configuration.voters

    def _send_heartbeats(self) -> None:
        for target, progress in self.progress.items():
            commit = min(progress.match, self._log.commit)
            self._send(Heartbeat(self._id, target, self._term, commit, self._round))

    # Replies

    def on_append_reply(self, reply: AppendReply) -> None:
        progress = self.progress.get(reply.source)
        if progress is None or reply.index > self._log.last_index:
            return
        progress.heard(self._now)
        progress.synced_at = self._now
        if reply.rejected:
            hint, _ = self._log.conflict_hint(reply.hint_index, reply.hint_term)
            progress.rejected(reply.index, hint)
        elif progress.accepted(reply.index):
            self.advance_commit()
            self._hand_over()

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        progress = self.progress.get(reply.source)
        if progress is None:
            return
        progress.heard(self._now)
        progress.answered_round = max(progress.answered_round, min(reply.round, self._round))
        progress.stop_waiting()
        if progress.mode is Mode.REPLICATE and progress.match < self._log.last_index:
            # The last append messages may have been lost, so ask the follower whether it has their
            # entries.
            self._send_append(reply.source, progress, ask=True)
        self._release_reads()

    def on_snapshot_reply(self, reply: SnapshotReply) -> None:
        if progress := self.progress.get(reply.source):
            progress.heard(self._now)
            progress.synced_at = self._now
            progress.chunk_wanted(reply.index, reply.offset, self._now)

    # Log

    def advance_commit(self) -> None:
        """Commit the entries that a majority has on disk.

        The leader itself counts only for entries that it has synced.

        Only entries of the current term are committed in this way (thesis 3.6.2, figure 3.7).
        Entries of earlier terms are committed together with them.
        """
        log = self._log
        index = quorum.highest(self._voters, self._matched)
        before = log.commit
        if log.term(index) == self._term and log.commit_to(index):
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
    def has_committed(self) -> bool:
        """Whether an entry of this term is committed.

        Until then, the commit index may be too low.
        """
        return self._log.term(self._log.commit) == self._term

    @property
    def has_news(self) -> bool:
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
        self, target: str, progress: Progress, snapshot: SnapshotMeta | None, announce: bool
    ) -> bool:
        """Send messages to one follower. Return whether an append message was sent."""
        announced = False
        while progress.ready:
            if progress.mode is Mode.SNAPSHOT:
                self._request_chunk(target, progress)
                continue
            if self._log.term(progress.next - 1) is None:
                if snapshot is None or not self.is_active(target):
                    return announced
                progress.send_snapshot(snapshot, self._now)
                continue
            pending = progress.next <= self._log.last_index
            if not pending and progress.mode is Mode.REPLICATE and not announce:
                return announced
            if not pending and announced:
                return announced
            self._send_append(target, progress)
            announced = True
        return announced

    def _send_append(self, target: str, progress: Progress, *, ask: bool = False) -> None:
        log = self._log
        previous = progress.next - 1
        previous_term = log.term(previous)
        if previous_term is None:
            # An append message was lost, and its entries have been removed from the log since. The
            # follower needs a snapshot.
            progress.probe()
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
        progress.sent_append(entries[-1].index if entries else previous, size)

    def _request_chunk(self, target: str, progress: Progress) -> None:
        meta = progress.snapshot
        assert meta is not None
        length = min(self._config.chunk_bytes, meta.size - progress.offset)
        self.chunks.append(ChunkRequest(target, self._term, meta, progress.offset, length))
        progress.sent_chunk(length, self._now)

    @property
    def pinned(self) -> tuple[SnapshotMeta, ...]:
        """Return the snapshots that are being sent to followers.

        If there are more than PINNED_MAX, return only the oldest ones.
        """
        sent = {p.snapshot.index: p.snapshot for p in self.progress.values() if p.snapshot}
        return tuple(sent[index] for index in sorted(sent)[:PINNED_MAX])

    # Reads (thesis 6.4)

    def read(self, token: int) -> None:
        """Request an index for a read.

        The state at this index contains all writes that were confirmed before this call.
        """
        self._reads_wanted.append(token)

    def ask_for_reads(self) -> None:
        """Start one round of heartbeats for all waiting reads, if `has_committed` is true."""
        if not self._reads_wanted or not self.has_committed:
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
        answered = quorum.highest(self._voters, self._answered)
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
        voters = [voter for voter in self._voters if voter != self._id and self.is_active(voter)]
        if target and target not in voters:
            raise Conflict(f"manager {target} cannot lead: it has no vote or cannot be reached")
        if not voters:
            raise Conflict("no other manager can be reached that could lead")
        target = target or max(voters, key=self._matched)
        self.transfer = Transfer(target, self._now + self._config.election_max_ticks)
        self._hand_over()
        return target

    def _hand_over(self) -> None:
        if self.transfer and self._matched(self.transfer.target) == self._log.last_index:
            self._send(TimeoutNow(self._id, self.transfer.target, self._term))
