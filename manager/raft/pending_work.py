"""Defines the work that the Raft core returns to `RaftNode`, and the roles of a member.

This module has only data types.
"""

import enum

import msgspec

from manager.raft.leader_state import SnapshotChunkRequest
from manager.raft.message import AnyMessage, Entry, HardState, SnapshotMeta
from manager.raft.snapshot_receiver import SnapshotPart


class Role(enum.Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class DiskWrite(msgspec.Struct, frozen=True, kw_only=True):
    """Data to write to disk, in the order of these fields.

    Call `Raft.on_persisted` after the sync.
    """

    discard: bool = False  # True: first delete the received parts of an incomplete snapshot
    parts: tuple[SnapshotPart, ...] = ()  # parts of the snapshot that is being received
    # A completely received snapshot, which replaces the log and the state.
    install: SnapshotMeta | None = None
    hard_state: HardState | None = None
    # The first entry replaces the stored entry with the same index, and all entries after it.
    entries: tuple[Entry, ...] = ()
    messages: tuple[AnyMessage, ...] = ()  # messages to send only after this data is synced to disk


class PendingWork(msgspec.Struct, frozen=True):
    """The work that has to be done now."""

    # Messages to send at once. They do not depend on `write`.
    messages: tuple[AnyMessage, ...]
    chunks: tuple[SnapshotChunkRequest, ...]
    committed: tuple[Entry, ...]  # committed entries, to be applied in their order
    # Reads as (token, index). A read may start when the entry `index` is applied.
    reads: tuple[tuple[int, int], ...]
    write: DiskWrite | None
