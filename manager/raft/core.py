"""The Raft algorithm as a pure state machine, without I/O.

The managers must agree on one order of changes, although any of them may crash, and messages may be
lost, late or repeated. Raft elects one leader for each term, and commits an entry when a majority
has it on disk. Any two majorities share a member, and that member votes for no candidate whose log
is behind its own, so a committed entry survives each change of the leader.

Section numbers refer to Ongaro's thesis.

There is no clock, disk, network or await here. Time passes by calls of `tick`, messages arrive by
`step`, and `take_pending_work` returns everything that has to be done outside. The same input
always leads to the same output, so a simulation can repeat any run from its seed.

Usually, a member changes its role as follows. A transfer of leadership skips PreCandidate.

                  election time-out         would win          majority of votes
        Follower ----------------> PreCandidate ----> Candidate --------------------> Leader
           ^                            |                 |                             |
           +--- message of a higher term or of a leader, votes refused, majority lost --+

A configuration (the list of members) applies as soon as it is in the log, even before it is
committed (4.1). If its log entry is replaced, the previous configuration applies again. A change of
the members can start only if the previous change is committed, and if the leader has committed an
entry of its own term.

Votes and acknowledgements are promises. They wait until the promised data is on disk. Only one
write happens at a time. Data that arrives during a write is written together by the next write.
"""

import contextlib
import random

import msgspec

from common.errors import Conflict, Invalid, NotLeader, Unavailable
from manager.raft import quorum
from manager.raft.config import RaftConfig
from manager.raft.follower_progress import ReplicationMode
from manager.raft.leader_state import LeaderState, SnapshotChunkRequest
from manager.raft.log import RaftLog
from manager.raft.membership import Change, MemberStates, next_configuration
from manager.raft.message import (
    AnyMessage,
    Append,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Member,
    ProtocolError,
    Removed,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    Vote,
    VoteReply,
    decode_configuration,
    encode_configuration,
)
from manager.raft.patience import Patience
from manager.raft.pending_work import DiskWrite, PendingWork, Role
from manager.raft.quorum import VoteResult
from manager.raft.snapshot_receiver import SnapshotReceiver

# How far the term of a message may be ahead of this member's own term. Even a member that was away
# for long is never so far behind. Without this limit, a single message could use up all terms.
# Terms end at 2^62, and after that a cluster could elect no leader any more.
TERMS_AHEAD_MAX = 1 << 32


class Raft:
    """The algorithm of one Raft member.

    Call `take_pending_work` after new input. Calls must not overlap.
    """

    def __init__(
        self,
        *,
        member_id: str,
        config: RaftConfig,
        rng: random.Random,
        log: RaftLog,
        hard_state: HardState,
        snapshot: SnapshotMeta | None = None,
    ) -> None:
        """`log`, `hard_state` and `snapshot` are the data found on disk."""
        self.id = member_id
        self.log = log
        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self.role = Role.FOLLOWER
        self.leader_id = ""
        self.leadership: LeaderState | None = None
        # Newest snapshot on disk, to send to followers that are far behind
        self.snapshot = snapshot
        self.removed = member_id in log.configuration_at(log.base_index).removed
        log.commit_to(hard_state.commit)
        self.config = config
        self._rng = rng
        self._now = 0
        # Ticks since the election time-out was last restarted, for example by a message of the
        # leader. After a lost pre-vote, this number starts higher, so that the next attempt comes
        # sooner.
        self._elapsed = 0
        self._timeout = 0
        self._patience = Patience()
        self._led_since_tick = False  # whether this member has led at any time since the last tick
        self._votes: dict[str, bool] = {}
        self._incoming = SnapshotReceiver(config.snapshot_bytes_max, config.receive_bytes_max)
        # A complete snapshot from the leader that is being written to disk.
        self._install: SnapshotMeta | None = None
        # True: the snapshot is on disk, and the state machine is loading it
        self._restoring = False
        self._saved = hard_state  # hard state in the latest write, which may still be in progress
        self._durable = (self.term, self.voted_for)
        self._messages: list[AnyMessage] = []
        self._promises: list[AnyMessage] = []
        self._writing: DiskWrite | None = None
        self._stalled = 0  # ticks for which committed entries have waited for this write
        self._new_timeout()

    # Input

    def tick(self, missed: int = 0) -> None:
        """Advance the time by one tick (`tick_ms` milliseconds).

        `missed`: ticks for which this member has stalled since the last call. They count for no
        time-out, because messages may have waited meanwhile.
        """
        self._now += 1
        self._patience.tick(self.config)
        if self._led_since_tick:  # a message that has waited may have ended the term already
            self._patience.on_stall(missed, self.config)
        self._led_since_tick = self.leadership is not None
        if self.leadership:
            if not self.leadership.tick(self._now, missed):
                self._become_follower(self.term, "")
            else:
                self._check_disk(self.leadership)
            return
        self._elapsed += 1
        alone = self.log.configuration.voters == (self.id,)
        if self._may_lead and (alone or self._overdue >= self._timeout):
            self._campaign(pre=True)
        elif self._overdue >= self.config.election_max_ticks:
            self.leader_id = ""

    def step(self, message: AnyMessage) -> None:
        """Handle a message from another member.

        Raises ProtocolError if the message is invalid. In this case, the log does not change.
        """
        if message.target != self.id or message.source == self.id:
            return
        if message.term > self.term + TERMS_AHEAD_MAX:
            raise ProtocolError(
                f"the message's term {message.term} is too far ahead of {self.term}"
            )
        if isinstance(message, Removed):
            self._on_removed(message)
        elif message.source in self.log.configuration_at(self.log.applied).removed:
            self._send(Removed(self.id, message.source, self.term))
        elif message.term < self.term:
            self._on_old_term(message)
        elif message.term == self.term or self._enter_term(message):
            self._dispatch(message)

    def propose(self, data: bytes) -> int:
        """Append `data` to the log if this member is the leader. Return the index of the entry.

        Raises NotLeader, Invalid or Unavailable. In these cases, nothing was written.
        """
        leadership = self._leading()
        if not data:
            raise Invalid("an entry for the state machine must not be empty")
        if len(data) > self.config.entry_bytes_max:
            raise Invalid(
                f"an entry of {len(data)} bytes is larger than {self.config.entry_bytes_max}; "
                "split the change"
            )
        if leadership.uncommitted_bytes + len(data) > self.config.uncommitted_bytes_max:
            raise Unavailable(
                "too many writes are waiting for a majority of the managers; try again later"
            )
        leadership.uncommitted_bytes += len(data)
        return self._append(EntryKind.DATA, data)

    @property
    def can_change_members(self) -> bool:
        """Whether a change of the members could start now, if no transfer of leadership runs."""
        leadership = self.leadership
        return (
            leadership is not None
            and leadership.has_committed_in_term
            and self.log.configuration_index <= self.log.commit
        )

    def propose_member_change(self, change: Change) -> int:
        """Start a change of the members.

        Return the index of the log entry with the change, or 0 if nothing has to change.

        Raises NotLeader, Conflict, NotFound or Invalid. In these cases, nothing was written.
        """
        leadership = self._leading()
        if not self.can_change_members:
            raise Conflict("another change of the managers is in progress; try again")
        states = MemberStates(self.id, leadership.is_follower_replicating, self._caught_up)
        configuration = self.log.configuration
        changed = next_configuration(configuration, change, states)
        if changed is configuration:
            return 0
        index = self._append(EntryKind.CONFIGURATION, encode_configuration(changed))
        leadership.update_follower_set()
        leadership.advance_commit()
        return index

    def read_index(self, token: int) -> None:
        """Request an index for a linearizable read.

        A later call of `take_pending_work` returns the index with this `token`, unless this member
        loses leadership. Raises NotLeader.
        """
        if self.leadership is None:
            raise self._not_leader()
        self.leadership.request_read_index(token)

    def transfer_leadership(self, target: str = "") -> str:
        """Start to transfer leadership.

        Return the id of the member that should lead next. Raises NotLeader or Conflict.
        """
        if self.leadership is None:
            raise self._not_leader()
        return self.leadership.start_transfer(target)

    def on_persisted(self, write: DiskWrite) -> None:
        """Record that `write` is on disk, so that its messages may be sent."""
        assert write is self._writing
        self._writing, self._stalled = None, 0
        if write.hard_state:
            self._durable = (write.hard_state.term, write.hard_state.voted_for)
        if write.install:
            self.snapshot = write.install
            self._install = None
            self._restoring = True
        self.log.on_persisted(write.entries)
        if self.leadership:
            self.leadership.advance_commit()

    def on_snapshot_restored(self) -> None:
        """Record that the state machine has loaded the snapshot that was written last."""
        self._restoring = False

    def on_snapshot_saved(self, meta: SnapshotMeta) -> None:
        """Record that this member's own snapshot is on disk, and forget most log entries before it.

        Nothing happens if the leader has sent a newer snapshot meanwhile.

        If followers are still receiving an older snapshot, the entries after that snapshot are
        kept, up to a limit. Without these entries, a slow follower would need yet another snapshot.
        """
        if self.snapshot is None or meta.index >= self.snapshot.index:
            self.snapshot = meta
            config = self.config
            last = self.log.tail_start_index(meta.index, config.keep_entries, config.keep_bytes)
            if pinned := self.pinned_snapshots:
                wanted = min(snapshot.index for snapshot in pinned)
                held = self.log.tail_start_index(meta.index, meta.index, config.transfer_log_bytes)
                last = min(last, max(wanted, held))
            self.log.compact(last)

    @property
    def pinned_snapshots(self) -> tuple[SnapshotMeta, ...]:
        """Return the snapshots to keep on disk, because they are being sent to followers."""
        return self.leadership.pinned_snapshots if self.leadership else ()

    def on_snapshot_missing(self, target: str, meta: SnapshotMeta) -> None:
        """Stop sending the snapshot `meta` to `target`, because it cannot be read any more."""
        progress = self.leadership.progress.get(target) if self.leadership else None
        if progress and progress.snapshot == meta:
            progress.enter_probe_mode()

    def on_snapshot_corrupt(self, meta: SnapshotMeta) -> None:
        """Stop using the snapshot `meta`, which is corrupt on disk.

        Followers that need it get another snapshot, as soon as there is one.
        """
        if self.snapshot == meta:
            self.snapshot = None
        for target in self.leadership.progress if self.leadership else ():
            self.on_snapshot_missing(target, meta)

    # Output

    def take_pending_work(self, *, announce: bool = True) -> PendingWork:
        """Return the work that has to be done now. The next call does not return it again.

        With `announce`, the leader tells its followers which entries are committed, even if it has
        no other messages for them. See `has_unannounced_commit`.
        """
        reads: list[tuple[int, int]] = []
        chunks: list[SnapshotChunkRequest] = []
        if leadership := self.leadership:
            leadership.confirm_pending_reads()
            leadership.replicate(self.snapshot, announce=announce)
            chunks, leadership.chunks = leadership.chunks, []
            reads, leadership.reads_done = leadership.reads_done, []
        committed = () if self.is_installing_snapshot else self._take_committed()
        for entry in committed:
            if entry.kind is EntryKind.CONFIGURATION:
                self._note_committed(entry)
        write = self._next_write()
        messages, self._messages = tuple(self._messages), []
        return PendingWork(messages, tuple(chunks), committed, tuple(reads), write)

    @property
    def is_installing_snapshot(self) -> bool:
        """Whether a snapshot from the leader is being written or loaded.

        During this time, the log is ahead of the state machine.
        """
        return self._install is not None or self._restoring

    @property
    def has_unannounced_commit(self) -> bool:
        """Whether this leader has not yet told its followers which entries were committed last."""
        return self.leadership is not None and self.leadership.has_unannounced_commit

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether more committed entries can be applied now."""
        log = self.log
        return not self.is_installing_snapshot and log.applied < min(log.commit, log.stable)

    def _take_committed(self) -> tuple[Entry, ...]:
        return self.log.take_committed(self.config.apply_batch, self.config.apply_bytes)

    def _next_write(self) -> DiskWrite | None:
        if self._writing:
            return None
        # The stored commit index covers only entries that are on disk and will never be replaced.
        state = HardState(self.term, self.voted_for, min(self.log.commit, self.log.stable))
        changed = (state.term, state.voted_for) != (self._saved.term, self._saved.voted_for)
        if not (
            changed or self._incoming.has_pending_writes or self._install or self.log.has_unwritten
        ):
            self._messages.extend(self._promises)
            self._promises.clear()
            return None
        entries = self.log.take_unwritten()
        discard, parts = self._incoming.take_pending_writes()
        self._writing = DiskWrite(
            discard=discard,
            parts=parts,
            install=self._install,
            hard_state=state if state != self._saved else None,
            entries=entries,
            messages=tuple(self._promises),
        )
        self._promises.clear()
        self._saved = state
        return self._writing

    def _note_committed(self, entry: Entry) -> None:
        """Handle a committed configuration. The leader sends a message to each removed member.

        Removed members need this message, because they get no further entries.
        """
        removed = decode_configuration(entry.data).removed
        self.removed = self.removed or self.id in removed
        if self.leadership:
            before = self.log.configuration_at(entry.index - 1).removed
            for member in removed[len(before) :]:
                self._send(Removed(self.id, member, self.term))

    def _send(self, message: AnyMessage) -> None:
        """Add `message` to the queue.

        A promise (a vote or an acknowledgement) is sent only when all earlier changes of this
        member's data are on disk.
        """
        promise = isinstance(message, AppendReply | SnapshotReply) or (
            isinstance(message, Vote | VoteReply) and not message.pre
        )
        # The term must be on disk before other members learn about it.
        if promise or self._durable != (self.term, self.voted_for):
            self._promises.append(message)
        else:
            self._messages.append(message)

    # Terms and roles

    def _enter_term(self, message: AnyMessage) -> bool:
        """Handle a message with a higher term. Return whether to process it further."""
        match message:
            case Vote(transfer=False) if self._has_leader:
                # Thesis 4.2.3: a member that hears from its leader does not help to replace it.
                if message.pre:
                    self._send(VoteReply(self.id, message.source, self.term, True, False))
                return False
            case Vote(pre=True) | VoteReply(pre=True, granted=True):
                return True  # a pre-vote only asks about the next term, and does not start it
            case Append() | Heartbeat() | SnapshotChunk():
                self._become_follower(message.term, message.source)
            case _:
                self._become_follower(message.term, "")
        return True

    def _on_old_term(self, message: AnyMessage) -> None:
        match message:
            case Vote():
                self._send(VoteReply(self.id, message.source, self.term, message.pre, False))
            case Append() | Heartbeat() | SnapshotChunk():
                # The sender does not know that its term is over. This reply contains the new term.
                self._send(HeartbeatReply(self.id, message.source, self.term, 0))
            case _:
                pass

    @property
    def _has_leader(self) -> bool:
        if self.leadership:
            return True
        return bool(self.leader_id) and self._overdue < self.config.lease_ticks

    @property
    def _overdue(self) -> int:
        """Return the ticks that count for the election time-out. Only a leader gets patience."""
        return self._elapsed - self._patience.ticks if self.leader_id else self._elapsed

    @property
    def _may_lead(self) -> bool:
        return (
            not self.removed
            and not self.is_installing_snapshot
            and self.id in self.log.configuration.voters
        )

    def _become_follower(self, term: int, leader_id: str) -> None:
        if term > self.term:
            self.term = term
            self.voted_for = ""
        self.role = Role.FOLLOWER
        self.leadership = None
        if leader_id != self.leader_id:
            self._incoming.abort()
        self.leader_id = leader_id
        self._new_timeout()

    def _check_disk(self, leadership: LeaderState) -> None:
        """Hand over if the disk hangs, because a leader applies only what it has synced.

        Time counts only while a majority is ahead. If all disks are slow, no other leader helps.
        """
        if self.log.commit > self.log.stable:
            self._stalled += 1
        if self._stalled >= self.config.disk_stall_ticks and not leadership.transfer:
            with contextlib.suppress(Conflict):
                leadership.start_transfer("")

    def _new_timeout(self) -> None:
        self._elapsed = 0
        self._timeout = self._rng.randrange(
            self.config.election_min_ticks, self.config.election_max_ticks
        )

    def _campaign(self, *, pre: bool, transfer: bool = False) -> None:
        """Start an election. With `pre`, only ask whether this member would win (thesis 9.6)."""
        self.leader_id = ""
        self._incoming.abort()
        if pre:
            self.role = Role.PRE_CANDIDATE
        else:
            self.role = Role.CANDIDATE
            self.term += 1
            self.voted_for = self.id
        self._new_timeout()
        self._votes = {self.id: True}
        term = self.term + 1 if pre else self.term
        last_index, last_term = self.log.last_index, self.log.last_term
        for voter in self.log.configuration.voters:
            if voter != self.id:
                self._send(
                    Vote(
                        source=self.id,
                        target=voter,
                        term=term,
                        pre=pre,
                        last_index=last_index,
                        last_term=last_term,
                        transfer=transfer,
                    )
                )
        self._count_votes()

    def _count_votes(self) -> None:
        outcome = quorum.tally(self.log.configuration.voters, self._votes)
        if outcome is VoteResult.LOST:
            was_asking = self.role is Role.PRE_CANDIDATE
            self._become_follower(self.term, "")
            if was_asking:
                # For some time after their leader's last message, members refuse a pre-vote. So try
                # again soon. This does not disturb them.
                soon = self.config.election_min_ticks // 2
                self._elapsed = max(self._timeout - self._rng.randrange(1, soon + 1), 0)
        elif outcome is VoteResult.WON and self.role is Role.PRE_CANDIDATE:
            self._campaign(pre=False)
        elif outcome is VoteResult.WON:
            self._become_leader()

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader_id = self.id
        self._led_since_tick = True
        self.leadership = LeaderState(
            member_id=self.id,
            term=self.term,
            config=self.config,
            log=self.log,
            send=self._send,
            now=self._now,
        )
        # Thesis 6.4: a leader knows which entries are committed only after it has committed an
        # entry of its own term.
        self._append(EntryKind.NOOP, b"")

    def _append(self, kind: EntryKind, data: bytes) -> int:
        entry = Entry(self.log.last_index + 1, self.term, kind, data)
        self.log.append(entry)
        return entry.index

    def _leading(self) -> LeaderState:
        """Return the state of the leadership if this member accepts proposals. Raises NotLeader."""
        if self.leadership is None:
            raise self._not_leader()
        if transfer := self.leadership.transfer:
            member = self.log.configuration.find(transfer.target)
            raise NotLeader(
                "this manager is transferring leadership; try again",
                member.address if member else "",
            )
        return self.leadership

    def _not_leader(self) -> NotLeader:
        leader = self.leader
        if leader is None or leader.id == self.id:
            return NotLeader(
                "the cluster has no leader; check that a majority of the managers is running"
            )
        return NotLeader(f"this manager does not lead; {leader.address} does", leader.address)

    @property
    def leader(self) -> Member | None:
        """Return the current leader, or None if it is unknown or not in the log."""
        return self.log.configuration.find(self.leader_id) if self.leader_id else None

    def _caught_up(self, member_id: str) -> bool:
        """Whether the log of a member is nearly complete, so that the member may get a vote.

        This is false while the leader sends the member a snapshot, or does not know yet which
        entries the member has.
        """
        progress = self.leadership.progress.get(member_id) if self.leadership else None
        if progress is None or progress.mode is not ReplicationMode.REPLICATE:
            return False
        log, config = self.log, self.config
        return progress.match >= log.tail_start_index(
            log.last_index, config.promote_lag_max, config.promote_lag_bytes
        )

    # Handlers for the messages

    def _dispatch(self, message: AnyMessage) -> None:
        match message:
            case Vote():
                self._on_vote(message)
            case VoteReply():
                self._on_vote_reply(message)
            case Append():
                self._hear_leader(message)
                self._on_append(message)
            case Heartbeat():
                self._hear_leader(message)
                self._patience.on_stall(message.stalled_ms // self.config.tick_ms, self.config)
                # A log that has lost confirmed entries may end with some that the leader replaced.
                if message.commit <= self.log.last_index:
                    self.log.commit_to(message.commit)
                self._send(HeartbeatReply(self.id, message.source, self.term, message.round))
            case SnapshotChunk():
                self._hear_leader(message)
                self._on_chunk(message)
            case AppendReply() if self.leadership:
                self.leadership.on_append_reply(message)
            case HeartbeatReply() if self.leadership:
                self.leadership.on_heartbeat_reply(message)
            case SnapshotReply() if self.leadership:
                self.leadership.on_snapshot_reply(message)
            case TimeoutNow() if self._may_lead and message.source == self.leader_id:
                self._campaign(pre=False, transfer=True)
            case _:
                pass  # a reply to an earlier role of this member, or a refused TimeoutNow

    def _on_vote(self, vote: Vote) -> None:
        if vote.pre:
            free = vote.term > self.term
        else:
            free = self.voted_for == vote.source or (not self.voted_for and not self.leader_id)
        granted = free and self.log.is_up_to_date(vote.last_index, vote.last_term)
        if granted and not vote.pre:
            self.voted_for = vote.source
            self._new_timeout()
        term = vote.term if granted else self.term
        self._send(VoteReply(self.id, vote.source, term, vote.pre, granted))

    def _on_vote_reply(self, reply: VoteReply) -> None:
        if reply.pre:
            expected = self.role is Role.PRE_CANDIDATE and (
                not reply.granted or reply.term == self.term + 1
            )
        else:
            expected = self.role is Role.CANDIDATE
        if expected:
            self._votes.setdefault(reply.source, reply.granted)
            self._count_votes()

    def _hear_leader(self, message: Append | Heartbeat | SnapshotChunk) -> None:
        if self.leadership:
            # Two members can lead the same term only if some member has voted twice.
            raise ProtocolError(f"{message.source} also claims to lead term {self.term}")
        if self.role is not Role.FOLLOWER or self.leader_id != message.source:
            self._become_follower(self.term, message.source)
        self._elapsed = 0

    def _on_append(self, append: Append) -> None:
        log = self.log
        reply = AppendReply(self.id, append.source, self.term, log.commit)
        if append.previous_index >= log.commit:
            if log.term_at(append.previous_index) == append.previous_term:
                log.append_from_leader(append.entries)
                last = append.previous_index + len(append.entries)
                log.commit_to(min(append.commit, last))
                reply = msgspec.structs.replace(reply, index=last)
            else:
                hint = log.conflict_hint(append.previous_index, append.previous_term)
                reply = AppendReply(
                    self.id, append.source, self.term, append.previous_index, True, *hint
                )
        self._send(reply)

    def _on_chunk(self, chunk: SnapshotChunk) -> None:
        meta = chunk.meta
        if meta.index <= self.log.commit or self.log.term_at(meta.index) == meta.term:
            # This member already has everything that is in the snapshot.
            self.log.commit_to(meta.index)
            self._incoming.abort()
            index = min(meta.index, self.log.last_index)
            self._send(AppendReply(self.id, chunk.source, self.term, index))
            return
        if self.is_installing_snapshot:
            return  # accept only one snapshot at a time; the leader will send this part again
        incoming = self._incoming
        incoming.add_chunk(chunk)
        if incoming.complete:
            self._install_snapshot(meta)
            self._send(AppendReply(self.id, chunk.source, self.term, meta.index))
        else:
            self._send(SnapshotReply(self.id, chunk.source, self.term, meta.index, incoming.wanted))

    def _install_snapshot(self, meta: SnapshotMeta) -> None:
        self._incoming.finish()
        self._install = meta
        self.log.reset_to_snapshot(meta)
        self.removed = self.removed or self.id in meta.configuration.removed

    def _on_removed(self, message: Removed) -> None:
        if self.log.configuration.find(message.source):
            self.removed = True
            self._become_follower(self.term, "")
