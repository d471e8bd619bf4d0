"""Adds mistakes to the store and its files. Tests check that the simulation finds them."""

from collections.abc import Callable
from typing import Any

import msgspec

from common.errors import NotLeader
from manager.raft import node
from manager.raft.leader_state import LeaderState
from manager.raft.log import RaftLog
from manager.raft.message import Heartbeat, SnapshotMeta
from manager.store import store
from manager.store.change import Change, Event, apply_change
from manager.store.store import Store
from manager.store.tables import Tables
from manager.store.watch import CommitBuffer
from manager.store.write_pipeline import WritePipeline
from tests.support.fakes.faulty_files import FaultyDirectory
from tests.support.raft.defects import Patch
from tests.support.raft.world import World


def snapshot_leaves_the_log(patch: Patch) -> None:
    """A member gets a snapshot from the leader, and keeps later log entries that do not fit it."""
    right = RaftLog.reset_to_snapshot

    def wrong(self: RaftLog, meta: SnapshotMeta) -> None:
        first = meta.index + 1
        kept = self.slice(first, self.last_index) if self.last_index >= first else ()
        right(self, meta)
        self._extend(kept)
        self.stable = self._handed = self.last_index

    patch.setattr(RaftLog, "reset_to_snapshot", wrong)


def heartbeat_commits_missing_entries(patch: Patch) -> None:
    """A follower gets the leader's commit index, even if its own log is shorter."""

    def wrong(self: LeaderState, stalled_ms: int = 0) -> None:
        for target in self.progress:
            commit = self._log.commit
            self._send(Heartbeat(self._id, target, self._term, commit, self._round, stalled_ms))

    patch.setattr(LeaderState, "_send_heartbeats", wrong)


def wiped_member_keeps_its_id(patch: Patch) -> None:
    """A member whose disk was erased, with its votes, returns as the same member."""
    right = World.wipe

    def wrong(self: World, member_id: str) -> None:
        right(self, member_id)
        self.start(member_id)

    patch.setattr(World, "wipe", wrong)


def uncertain_write_is_reported_as_failed(patch: Patch) -> None:
    patch.setattr(node, "ProposalUncertain", NotLeader)


def transactions_ignore_uncommitted_ones(patch: Patch) -> None:
    patch.setattr(WritePipeline, "latest_state", lambda self: self._committed)


def refused_because_of_an_uncommitted_write(patch: Patch) -> None:
    async def wrong(self: WritePipeline) -> None:
        pass

    patch.setattr(WritePipeline, "wait_committed", wrong)


def read_without_asking(patch: Patch) -> None:
    """Any member answers reads from its own state, without asking the leader."""

    async def wrong(self: node.RaftNode, **_: object) -> int:
        return self.status.applied

    patch.setattr(node.RaftNode, "read_barrier", wrong)


def restore_without_events(patch: Patch) -> None:
    patch.setattr(CommitBuffer, "push", _without_many(CommitBuffer.push))


def _without_many(right: Callable[..., None]) -> Callable[..., None]:
    """Drop the events of a change with more than three of them, which only a snapshot causes."""

    def wrong(self: CommitBuffer, version: int, events: list[Event], *rest: Any) -> None:
        if len(events) <= 3:
            right(self, version, events, *rest)

    return wrong


def watch_goes_on_within_a_snapshot(patch: Patch) -> None:
    patch.setattr(CommitBuffer, "set_base_version", lambda self, version: None)


def one_event_of_an_entry_is_lost(patch: Patch) -> None:
    right = CommitBuffer.push

    def wrong(self: CommitBuffer, version: int, events: list[Event], *rest: Any) -> None:
        right(self, version, events[:1], *rest)

    patch.setattr(CommitBuffer, "push", wrong)


def apply_uses_the_local_clock(patch: Patch) -> None:
    """Each manager stores its own time with a change, not that of the leader."""
    right = Store.apply

    def wrong(self: Store, index: int, data: bytes) -> None:
        def stamp(tables: Tables, change: Change, at: int) -> Event | None:
            event = apply_change(tables, change, at)
            if event is not None and event.action != "remove":
                new = msgspec.structs.replace(event.object, updated_at=self._clock.now())
                tables.put(new, event.object)
            return event

        with patch.context() as inner:
            inner.setattr(store, "apply_change", stamp)
            right(self, index, data)

    patch.setattr(Store, "apply", wrong)


def log_is_not_synced(patch: Patch) -> None:
    """Files are not synced after their first sync. Directories are still synced."""
    right = FaultyDirectory._keep
    begun: set[int] = set()

    def wrong(self: FaultyDirectory, path: Any, inode: int) -> None:
        if inode not in begun:
            begun.add(inode)
            right(self, path, inode)

    patch.setattr(FaultyDirectory, "_keep", wrong)


def file_names_are_not_synced(patch: Patch) -> None:
    """Directories are not synced after new log files are created in them."""
    patch.setattr("common.disk.atomic_files.sync_directory", lambda directory: None)
