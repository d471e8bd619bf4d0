"""Adds typical mistakes to the Raft code. Tests check that the simulation finds them.

Each function replaces a correct method by a wrong one. Shoal's own code has no switch for mistakes.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import pytest

from manager.raft import core, membership, quorum
from manager.raft.core import Raft
from manager.raft.leader_state import LeaderState
from manager.raft.log import RaftLog
from manager.raft.message import (
    AnyMessage,
    Append,
    AppendReply,
    Configuration,
    Entry,
    SnapshotMeta,
    Vote,
    VoteReply,
)
from manager.raft.snapshotter import Snapshotter
from tests.support.raft.disk import FakeDisk
from tests.support.raft.world import Machine

Patch = pytest.MonkeyPatch


def votes_unsynced(patch: Patch) -> None:
    """A member answers a request for its vote before this vote is safely on disk."""
    right = FakeDisk.__init__

    def wrong(self: FakeDisk, *args: Any, syncs_votes: bool = True) -> None:
        right(self, *args, syncs_votes=False)

    patch.setattr(FakeDisk, "__init__", wrong)


def _sent_at_once(patch: Patch, kind: type) -> None:
    right = Raft._send

    def wrong(self: Raft, message: AnyMessage) -> None:
        if isinstance(message, kind):
            self._messages.append(message)
        else:
            right(self, message)

    patch.setattr(Raft, "_send", wrong)


def vote_sent_before_sync(patch: Patch) -> None:
    _sent_at_once(patch, VoteReply)


def acknowledged_before_sync(patch: Patch) -> None:
    _sent_at_once(patch, AppendReply)


def leader_counts_itself_before_sync(patch: Patch) -> None:
    right = LeaderState._matched

    def wrong(self: LeaderState, member_id: str) -> int:
        return self._log.last_index if member_id == self._id else right(self, member_id)

    patch.setattr(LeaderState, "_matched", wrong)


def old_terms_entry_committed(patch: Patch) -> None:
    """A leader commits an entry of an old term because a majority has it (Raft paper, figure 8)."""

    def wrong(self: LeaderState) -> None:
        if self._log.commit_to(quorum.highest_quorum_value(self._voters, self._matched)):
            self._announce = True

    patch.setattr(LeaderState, "advance_commit", wrong)


def no_pre_vote(patch: Patch) -> None:
    right = Raft._campaign

    def wrong(self: Raft, *, pre: bool, transfer: bool = False) -> None:
        right(self, pre=False, transfer=transfer)

    patch.setattr(Raft, "_campaign", wrong)


def removed_id_used_again(patch: Patch) -> None:
    right = membership.next_configuration

    def wrong(
        configuration: Configuration, change: membership.Change, states: membership.MemberStates
    ) -> Configuration:
        if isinstance(change, membership.AddLearner):
            removed = tuple(gone for gone in configuration.removed if gone != change.member.id)
            configuration = msgspec.structs.replace(configuration, removed=removed)
        return right(configuration, change, states)

    patch.setattr(core, "next_configuration", wrong)


def applied_before_commit(patch: Patch) -> None:
    """A member applies entries as soon as they are on its own disk."""

    def wrong(self: RaftLog, count_max: int, bytes_max: int) -> tuple[Entry, ...]:
        last = min(self.stable, self.applied + count_max)
        entries = self.slice(self.applied + 1, last) if last > self.applied else ()
        self.applied = max(self.applied, last)
        return entries

    patch.setattr(RaftLog, "take_committed", wrong)


def no_conflict_check(patch: Patch) -> None:
    """A member accepts entries without checking the term of the entry before them."""
    right = Raft._on_append

    def wrong(self: Raft, append: Append) -> None:
        if (term := self.log.term_at(append.previous_index)) is not None:
            append = msgspec.structs.replace(append, previous_term=term)
        right(self, append)

    patch.setattr(Raft, "_on_append", wrong)


def old_append_cuts_off_newer_entries(patch: Patch) -> None:
    right = RaftLog.append_from_leader

    def wrong(self: RaftLog, entries: Sequence[Entry]) -> None:
        if entries and entries[-1].index < self.last_index and entries[-1].index >= self.commit:
            self._truncate(entries[-1].index + 1)
        right(self, entries)

    patch.setattr(RaftLog, "append_from_leader", wrong)


def read_without_quorum(patch: Patch) -> None:
    def wrong(self: LeaderState) -> None:
        self.reads_done.extend((token, self._log.commit) for token in self._reads_wanted)
        self._reads_wanted.clear()

    patch.setattr(LeaderState, "confirm_pending_reads", wrong)


def read_before_own_entry(patch: Patch) -> None:
    """A new leader answers reads before it knows which entries are committed."""
    right = LeaderState.confirm_pending_reads

    def wrong(self: LeaderState) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(LeaderState, "has_committed_in_term", True)
            right(self)

    patch.setattr(LeaderState, "confirm_pending_reads", wrong)


def two_changes_at_once(patch: Patch) -> None:
    patch.setattr(Raft, "can_change_members", property(lambda self: self.leadership is not None))


def two_votes_in_a_term(patch: Patch) -> None:
    right = Raft._on_vote

    def wrong(self: Raft, vote: Vote) -> None:
        if not vote.pre and not self.leadership:
            self.voted_for = self.leader_id = ""
        right(self, vote)

    patch.setattr(Raft, "_on_vote", wrong)


def vote_for_a_shorter_log(patch: Patch) -> None:
    patch.setattr(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True)


def snapshot_lacks_its_last_entry(patch: Patch) -> None:
    """A snapshot claims to contain one entry more than it does."""
    right = Snapshotter._describe

    def wrong(self: Snapshotter) -> SnapshotMeta:
        meta = right(self)
        log = self._raft.log
        term = log.term_at(meta.index + 1)
        if term is None or meta.index >= log.commit:
            return meta
        return msgspec.structs.replace(meta, index=meta.index + 1, term=term)

    patch.setattr(Snapshotter, "_describe", wrong)


def applied_while_restoring(patch: Patch) -> None:
    """Entries after a snapshot are applied before the snapshot is restored."""
    patch.setattr(Raft, "is_installing_snapshot", property(lambda self: self._install is not None))


def snapshot_encoded_late(patch: Patch) -> None:
    """Each part of a snapshot is created when it is requested, from the state at that moment."""

    def wrong(self: Machine) -> Iterator[bytes]:
        yield b""
        yield msgspec.msgpack.encode((self.digest, self.values))

    patch.setattr(Machine, "snapshot", wrong)
