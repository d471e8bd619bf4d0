"""Takes snapshots of the state, sends them to followers, and loads received snapshots.

                  machine ──pieces──> disk ──chunks──> follower
    leader ──chunks──> core ──parts──> disk ──pieces──> machine

All data is handled as a stream, so only a few parts are in memory at a time.
"""

import asyncio
import logging
from collections.abc import Callable

from manager.raft.core import Raft
from manager.raft.errors import (
    EncryptionKeyMissing,
    IntegrityCheckFailed,
    LogCorrupted,
    SnapshotGone,
)
from manager.raft.leader_state import SnapshotChunkRequest
from manager.raft.message import AnyMessage, Entry, SnapshotChunk, SnapshotMeta
from manager.raft.snapshot_policy import is_snapshot_due
from manager.raft.state_machine import StateMachine
from manager.raft.storage import Storage

_LOG = logging.getLogger(__name__)

CHUNKS_MAX = 64


class Snapshotter:
    """Handles the snapshots of one `RaftNode`, and tracks which log entries its state contains."""

    def __init__(
        self,
        *,
        raft: Raft,
        disk: Storage,
        machine: StateMachine,
        send: Callable[[AnyMessage], None],
        wake: asyncio.Event,
    ) -> None:
        """`wake` is set when the Raft core may have new work."""
        # Index of the last log entry that was applied to the state. While a snapshot is being
        # loaded, the log is ahead of this index.
        self.applied = 0
        self._raft = raft
        self._disk = disk
        self._machine = machine
        self._send = send
        self._wake = wake
        self._chunks: asyncio.Queue[SnapshotChunkRequest] = asyncio.Queue(CHUNKS_MAX)
        self._take = asyncio.Event()
        self._installed = asyncio.Event()
        self._index = 0  # index of the last snapshot that was taken or loaded
        self._bytes = 0  # size of the log entries applied since the last snapshot
        self._size = 0  # size of the last snapshot in bytes
        # Take a snapshot as soon as the entry with this index is applied, even if no snapshot is
        # due. 0: no snapshot was requested.
        self._wanted = 0

    def on_entry_applied(self, entry: Entry) -> None:
        """Record that `entry` was applied to the state."""
        self.applied = entry.index
        self._bytes += len(entry.data)

    def start_if_due(self) -> None:
        """Start a snapshot if one is due or requested."""
        wanted = 0 < self._wanted <= self.applied
        if wanted or is_snapshot_due(
            self._raft.config, self.applied - self._index, self._bytes, self._size
        ):
            self._take.set()

    def schedule_at_index(self, index: int) -> None:
        """Take a snapshot as soon as entry `index` is applied, even if none is due."""
        self._wanted = max(index, self._wanted, 1)
        self._wake.set()

    def request_chunk(self, chunk: SnapshotChunkRequest) -> None:
        """Add a request for a snapshot part to the queue.

        If too many requests are waiting, `chunk` is dropped. The Raft core repeats it later.
        """
        if not self._chunks.full():
            self._chunks.put_nowait(chunk)

    def on_installed(self) -> None:
        """Record that a received snapshot has replaced the log.

        `run_restore_loop` then loads it.
        """
        self._installed.set()

    async def load_snapshot(self, meta: SnapshotMeta) -> None:
        """Replace the state of this member by the state of a snapshot on disk."""
        restoring = self._machine.begin_restore(meta.index)
        await self._disk.load_snapshot_into(meta, restoring)
        restoring.activate()
        self._index = self.applied = meta.index
        self._bytes, self._size = 0, meta.size

    # Background loops (asyncio tasks)

    async def run_restore_loop(self) -> None:
        """Load each received snapshot.

        While a snapshot is being loaded, the log continues to grow, but no entry is applied.
        """
        while True:
            await self._installed.wait()
            self._installed.clear()
            assert self._raft.snapshot
            await self.load_snapshot(self._raft.snapshot)
            self._raft.on_snapshot_restored()
            self._wake.set()

    async def run_save_loop(self) -> None:
        """Take a snapshot whenever one is due or requested."""
        while True:
            await self._take.wait()
            self._take.clear()
            # A received snapshot is about to replace the state.
            if self._raft.is_installing_snapshot:
                continue
            if self._wanted <= self.applied:
                self._wanted = 0
            described = self._describe()
            pieces = self._machine.snapshot()
            self._index, self._bytes = self.applied, 0
            meta = await self._disk.save_snapshot(described, pieces, self._raft.pinned_snapshots)
            self._size = meta.size
            self._raft.on_snapshot_saved(meta)

    def _describe(self) -> SnapshotMeta:
        """Return a description of the current state.

        Its size and CRC are added when the snapshot is written.
        """
        log, index = self._raft.log, self.applied
        term = log.term_at(index)
        assert term is not None
        return SnapshotMeta(index, term, log.configuration_at(index), 0, 0)

    async def run_send_loop(self) -> None:
        """Read parts of snapshots, and send them to followers that are far behind."""
        while True:
            asked = await self._chunks.get()
            try:
                data = await self._disk.read_snapshot(asked.meta, asked.offset, asked.length)
            except SnapshotGone:
                self._raft.on_snapshot_missing(asked.target, asked.meta)
                self._wake.set()
                continue
            except (LogCorrupted, EncryptionKeyMissing, IntegrityCheckFailed) as error:
                # The state in memory is good, so a new snapshot can replace the one on disk.
                _LOG.error(
                    "a snapshot on disk cannot be used; writing a new one",
                    extra={"reason": str(error)},
                )
                self._raft.on_snapshot_corrupt(asked.meta)
                self.schedule_at_index(self.applied)
                continue
            self._send(
                SnapshotChunk(
                    self._raft.id, asked.target, asked.term, asked.meta, asked.offset, data
                )
            )
