"""Simulates a disk in memory. It takes time, loses data that was not synced, and can fail."""

import asyncio
import random
import zlib
from collections.abc import Collection, Iterator, Sequence

import msgspec

from manager.raft.errors import SnapshotGone, StorageFailed
from manager.raft.message import Entry, HardState, SnapshotMeta
from manager.raft.state_machine import SnapshotLoader
from manager.raft.storage import PersistedState
from manager.raft.wal import entries_after_snapshot

FED = 64  # bytes of a snapshot that are restored in one step


class Kept(msgspec.Struct, frozen=True):
    """A snapshot that is stored on the simulated disk."""

    meta: SnapshotMeta
    data: bytes


class Platter:
    """The data of a simulated disk that survives a crash."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.entries: list[Entry] = []
        self.snapshots: list[Kept] = []

    def put(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self.hard_state = hard_state or self.hard_state
        for entry in entries:
            if self.entries and entry.index <= self.entries[-1].index:
                del self.entries[max(entry.index - self.entries[0].index, 0) :]
            last = self.entries[-1].index if self.entries else 0
            assert not last or entry.index == last + 1, f"a gap on disk: {last}, {entry.index}"
            self.entries.append(entry)

    def keep(self, snapshot: Kept, pinned: Collection[SnapshotMeta] = ()) -> None:
        self.snapshots = [*self.snapshots, snapshot]
        self.snapshots.sort(key=lambda kept: kept.meta.index)
        self.snapshots[:-2] = [kept for kept in self.snapshots[:-2] if kept.meta in pinned]

    def drop_before(self, meta: SnapshotMeta) -> None:
        self.entries = entries_after_snapshot(self.entries, meta.index, meta.term)

    def stored(self) -> PersistedState:
        newest = self.snapshots[-1].meta if self.snapshots else None
        entries = self.entries
        if newest:
            entries = entries_after_snapshot(entries, newest.index, newest.term)
            assert not entries or entries[0].index == newest.index + 1, "a gap on disk"
        return PersistedState(self.hard_state, tuple(entries), newest)


class FakeDisk:
    """The disk of a Raft member, from the member's start to `crash`.

    With `syncs_votes=False`, a vote is reported as stored, but is lost if the member crashes before
    it writes more entries.
    """

    def __init__(self, platter: Platter, rng: random.Random, *, syncs_votes: bool = True) -> None:
        self.platter = platter
        self.slowness_s = 0.0
        self.broken = False
        self.running = asyncio.Event()  # not set while the process is paused
        self.running.set()
        self.written: list[Entry] = []  # written entries that the checker has not read yet
        self._rng = rng
        self._syncs_votes = syncs_votes
        self._cached: HardState | None = None
        self._flying: tuple[HardState | None, Sequence[Entry]] | None = None
        self._crashed = False
        self._receiving: tuple[SnapshotMeta, bytearray] | None = None

    async def load(self) -> PersistedState:
        if self.platter.snapshots:
            self.platter.drop_before(self.platter.snapshots[-1].meta)
        return self.platter.stored()

    async def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self._flying = (hard_state, entries)
        await self._sync()
        self._flying = None
        if hard_state and not entries and not self._syncs_votes:
            self._cached = hard_state
            return
        self.platter.put(hard_state or self._cached, entries)
        self._cached = None
        self.written.extend(entries)

    async def save_snapshot(
        self, meta: SnapshotMeta, pieces: Iterator[bytes], pinned: Collection[SnapshotMeta] = ()
    ) -> SnapshotMeta:
        data = bytearray()
        for piece in pieces:
            data += piece
            # let the member apply more entries in the meantime
            await asyncio.sleep(0 if data else 0.002)
        meta = msgspec.structs.replace(meta, size=len(data), crc=zlib.crc32(data))
        await self._sync()
        self.platter.keep(Kept(meta, bytes(data)), pinned)
        if self._rng.getrandbits(1):
            self.platter.drop_before(meta)
        return meta

    async def load_snapshot_into(self, meta: SnapshotMeta, restoring: SnapshotLoader) -> None:
        data = self._kept(meta)
        for begin in range(0, len(data), FED):
            await self._take_time(0.0005)
            restoring.add_chunk(data[begin : begin + FED])
        for _ in restoring.end():
            await self._take_time(0.0005)

    async def read_snapshot(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        await self._sync()
        return self._kept(meta)[offset : offset + length]

    def _kept(self, meta: SnapshotMeta) -> bytes:
        for kept in self.platter.snapshots:
            if kept.meta == meta:
                return kept.data
        raise SnapshotGone("replaced")

    async def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> None:
        await self._take_time(0.001)
        if offset == 0:
            self._receiving = (meta, bytearray())
        assert self._receiving
        known, received = self._receiving
        assert (known, len(received)) == (meta, offset), "a part out of place"
        received += data

    async def discard_partial_snapshot(self) -> None:
        self._receiving = None

    async def install_snapshot(self, meta: SnapshotMeta) -> None:
        assert self._receiving
        known, received = self._receiving
        assert known == meta
        assert (len(received), zlib.crc32(received)) == (meta.size, meta.crc), "not what was sent"
        self._receiving = None
        await self._sync()
        self.platter.keep(Kept(meta, bytes(received)))
        await self._sync()
        self.platter.drop_before(meta)

    async def close(self) -> None:
        pass

    def crash(self) -> None:
        """Let the power fail. The first entries of an unfinished write may be stored."""
        self._crashed = True
        if self._flying:
            hard_state, entries = self._flying
            kept = self._rng.randrange(len(entries) + 2)
            if kept and (entries or self._syncs_votes):
                self.platter.put(hard_state, entries[: kept - 1])

    async def _take_time(self, most_s: float) -> None:
        await asyncio.sleep(self._rng.uniform(0, most_s))
        await self.running.wait()

    async def _sync(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0005, 0.01) + self.slowness_s)
        await self.running.wait()
        if self._crashed:
            await asyncio.Event().wait()  # wait forever, because the process no longer exists
        if self.broken:
            raise StorageFailed("no space left on device")
