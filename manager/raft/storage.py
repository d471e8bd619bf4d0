"""Stores the Raft log and snapshots of one member as files in a directory.

    log-0000000000000001.wal  log-0000000000000002.wal …     the log; see wal.py
    snapshot-<index>-<term>                                  snapshots; see snapshot_file.py
    keyring                                                  data keys, if they are stored here
    *.tmp                                  spare or incomplete files; removed at start
    lock                                                     locked while a daemon uses the files

New files are written under another name, synced and renamed, and then the directory is synced. So a
file with its final name was created completely. Only the owner can read the files.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.disk import lookup
from common.disk.reserve import is_disk_full_error
from common.errors import Conflict
from manager.raft.errors import CleanupFailed, LogCorrupted, SnapshotGone, StorageFailed
from manager.raft.keyring import Keyring
from manager.raft.message import Entry, HardState, SnapshotMeta
from manager.raft.single_thread_executor import SingleThreadExecutor
from manager.raft.snapshot_store import SnapshotStore, index_from_file_name
from manager.raft.state_machine import SnapshotLoader
from manager.raft.wal import (
    Record,
    WalReplay,
    entries_after_snapshot,
    entry_record,
    hard_state_record,
    snapshot_record,
)
from manager.raft.wal_segments import WalSegments

SEGMENT_BYTES = 4 << 20
_PIECE_BYTES = 16 << 10  # number of bytes of the state after which a short break is possible
_WORK_S = 0.001
_PAUSE_S = 0.0002

_T = TypeVar("_T")


class PersistedState(msgspec.Struct, frozen=True):
    """The stored data of a member: hard state, newest snapshot, and the entries after it."""

    hard_state: HardState = HardState()
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMeta | None = None

    @property
    def is_empty(self) -> bool:
        return self.snapshot is None and not self.entries and self.hard_state == HardState()


def _remedy(error: OSError) -> str:
    if is_disk_full_error(error):
        return "Free some space on the disk; `shoal system df` shows what uses it"
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return "Allow more open files, then restart shoald"
    return "Check the disk, then restart shoald"


class Storage(Protocol):
    """The interface to store the log and the snapshots of one member.

    Call `load` first. Calls of `write`, `receive_chunk`, `discard_partial_snapshot` and
    `install_snapshot` must not overlap. When a method returns, its data is on disk, except for
    `receive_chunk`. Each method can raise StorageFailed. After that, further calls can fail, too.
    """

    async def load(self) -> PersistedState:
        """Return the stored data. Raises LogCorrupted or another ShoalError if this fails."""
        ...

    async def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Write the hard state, unless it is None, and append `entries` to the log.

        The first entry replaces the stored entry with the same index, and all entries after it.
        """
        ...

    async def save_snapshot(
        self, meta: SnapshotMeta, pieces: Iterator[bytes], pinned: Collection[SnapshotMeta] = ()
    ) -> SnapshotMeta:
        """Save a snapshot of this member's state. Return `meta` with the size and CRC.

        After that, the storage may delete entries up to the snapshot's index, and older snapshots
        that are not in `pinned`. `pieces` may be read in another thread. Raises CleanupFailed if
        the snapshot was saved, but this deletion failed.
        """
        ...

    async def load_snapshot_into(self, meta: SnapshotMeta, restoring: SnapshotLoader) -> None:
        """Load a snapshot into `restoring`, perhaps in another thread, and call its `end`.

        Raises LogCorrupted, EncryptionKeyMissing or IntegrityCheckFailed, and errors of
        `restoring`.
        """
        ...

    async def read_snapshot(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        """Return a part of a snapshot.

        Raises LogCorrupted, EncryptionKeyMissing or IntegrityCheckFailed, and SnapshotGone if the
        snapshot was replaced.
        """
        ...

    async def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> None:
        """Write the next part of a snapshot from the leader.

        A part at offset 0 starts a new snapshot.
        """
        ...

    async def discard_partial_snapshot(self) -> None:
        """Delete the parts of a snapshot that was not installed."""
        ...

    async def install_snapshot(self, meta: SnapshotMeta) -> None:
        """Store the received snapshot, which replaces the log."""
        ...

    async def close(self) -> None: ...


class FileStorage:
    """Stores the Raft log and snapshots in a directory on disk."""

    def __init__(
        self,
        directory: Path,
        member_id: str,
        *,
        keyring: Keyring | None = None,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        """Store the files in `directory`.

        Without `keyring`, the data keys are stored there, too, and need no unlock key.
        """
        self._directory = directory
        self.keyring = keyring or Keyring(directory / "keyring")
        self._segments = WalSegments(
            directory=directory,
            member_id=member_id,
            segment_bytes=segment_bytes,
            keyring=self.keyring,
        )
        self._snapshots = SnapshotStore(directory, self.keyring)
        self._lock = -1
        self._closing = False
        # There are three threads, because writing a snapshot takes seconds. In this time, the log
        # must still be synced, and followers must get their parts of older snapshots.
        self._log_thread = SingleThreadExecutor("raft-log")
        self._state_thread = ThreadPoolExecutor(1, "raft-state")
        self._chunk_thread = ThreadPoolExecutor(1, "raft-chunks")

    async def load(self) -> PersistedState:
        return await self._run(self._log_thread, self._load)

    async def load_intact_prefix(self) -> PersistedState:
        """Return the readable part of a corrupt log: everything before the damage.

        The log is not changed on disk. Only `load_snapshot_into` and `close` may be called
        afterwards.
        """
        return await self._run(self._log_thread, self._load_rest)

    async def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        await self._run(self._log_thread, lambda: self._write(hard_state, entries))

    async def save_snapshot(
        self, meta: SnapshotMeta, pieces: Iterator[bytes], pinned: Collection[SnapshotMeta] = ()
    ) -> SnapshotMeta:
        breathe = self._breather()
        saved = await self._run(
            self._state_thread, lambda: self._snapshots.save(meta, pieces, breathe)
        )
        try:
            await self._prune(meta, pinned)
        except StorageFailed as error:
            raise CleanupFailed(str(error), is_full=error.is_full) from error
        return saved

    async def load_snapshot_into(self, meta: SnapshotMeta, restoring: SnapshotLoader) -> None:
        def feed() -> None:
            breathe = self._breather()
            self._snapshots.stream_to(meta, restoring.add_chunk, breathe, _PIECE_BYTES)
            for _ in restoring.end():
                breathe()

        await self._run(self._state_thread, feed)

    async def read_snapshot(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        part = await self._run(
            self._chunk_thread, lambda: self._snapshots.read(meta, offset, length)
        )
        if part is None:
            raise SnapshotGone(f"the snapshot of entry {meta.index} was replaced")
        return part

    async def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> None:
        await self._run(
            self._chunk_thread, lambda: self._snapshots.receive_chunk(meta, offset, data)
        )

    async def discard_partial_snapshot(self) -> None:
        await self._run(self._chunk_thread, self._snapshots.discard_received)

    async def install_snapshot(self, meta: SnapshotMeta) -> None:
        await self._run(self._chunk_thread, lambda: self._snapshots.install_received(meta))
        record = snapshot_record(meta.index, meta.term)
        await self._run(self._log_thread, lambda: self._segments.append([record]))
        await self._prune(meta, ())

    async def close(self) -> None:
        self._closing = True
        await run_in_thread_shielded(self._close)

    async def _prune(self, meta: SnapshotMeta, pinned: Collection[SnapshotMeta]) -> None:
        def prune() -> None:
            self._snapshots.prune(pinned)
            # The last segment cannot be removed. If it needs an old key, start a new one first.
            self._segments.rotate_if_key_changed()
            self._segments.prune(meta.index)
            self.keyring.drop_unused()

        await self._run(self._log_thread, prune)

    def _breather(self) -> Callable[[], None]:
        """Return a function that long operations must call often, so that other threads can run.

        Python runs one thread at a time, and interrupts a busy one only after 5 ms. So a thread
        that computes for seconds has to make pauses. The function raises StorageFailed after
        `close`.
        """
        began = time.monotonic()

        def breathe() -> None:
            nonlocal began
            if self._closing:
                raise StorageFailed("the Raft log is being closed")
            if time.monotonic() - began > _WORK_S:
                time.sleep(_PAUSE_S)
                began = time.monotonic()

        return breathe

    async def _run(self, thread: Executor, function: Callable[[], _T]) -> _T:
        try:
            return await asyncio.get_running_loop().run_in_executor(thread, function)
        except OSError as error:
            # There is no second attempt, because after a failed sync it is unknown which data is on
            # the disk.
            raise StorageFailed(
                f"the Raft log in {self._directory} cannot be used: {error.strerror or error}; "
                f"this manager {'pauses' if is_disk_full_error(error) else 'stops'}. "
                f"Nothing was removed. {_remedy(error)}",
                is_full=is_disk_full_error(error),
            ) from error

    def _load(self) -> PersistedState:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._take_lock()
        for pattern in ("*.tmp", ".*.new"):  # spare and incomplete files of the last run
            for leftover in lookup.glob(self._directory, pattern):
                leftover.unlink()
        self.keyring.load()
        snapshot, damaged = self._snapshots.newest()
        try:
            stored = self._load_after(snapshot, max(map(index_from_file_name, damaged), default=0))
        except LogCorrupted:
            if damaged:  # the log is incomplete because a snapshot is corrupt
                raise next(iter(damaged.values())) from None
            raise
        # The log still contains all entries of the corrupt snapshots
        for path, why in damaged.items():
            self._snapshots.quarantine(path, why)
        return stored

    def _load_after(self, snapshot: SnapshotMeta | None, reached: int) -> PersistedState:
        """Return the stored data from `snapshot` on, and prepare the log for writing.

        The log must reach at least the entry `reached`. If this raises LogCorrupted, nothing was
        changed on disk.
        """
        replay = WalReplay()
        path = self._segments.load(replay, snapshot.index if snapshot else 0)
        stored = self._with_entries(path, replay, snapshot)
        self._check_commit(path, stored, reached)
        self._segments.repair_after_crash()
        if snapshot and not stored.entries:
            last = replay.entries[-1] if replay.entries else None
            end = (last.index, last.term) if last else replay.floor
            if end[0] and end != (snapshot.index, snapshot.term):
                # The snapshot is newer than the log: a crash interrupted `install_snapshot`, or the
                # operator forced a new cluster. Later entries follow the snapshot, so the log must
                # name it.
                self._segments.append([snapshot_record(snapshot.index, snapshot.term)])
        return stored

    def _load_rest(self) -> PersistedState:
        self._take_lock()
        self.keyring.load()
        snapshot, _ = self._snapshots.newest()
        replay = WalReplay()
        with contextlib.suppress(LogCorrupted):
            self._segments.load(replay, snapshot.index if snapshot else 0)
        try:
            return self._with_entries(self._directory, replay, snapshot)
        except LogCorrupted:  # the log does not continue where the snapshot ends
            if snapshot is None:
                raise
            return PersistedState(replay.hard_state, (), snapshot)

    def _with_entries(
        self, path: Path, replay: WalReplay, snapshot: SnapshotMeta | None
    ) -> PersistedState:
        """Return a snapshot and the entries after it.

        Raises LogCorrupted if the first of these entries or a newer snapshot is missing.
        """
        if snapshot is None:
            return self._from_log(path, replay)
        return self._after_snapshot(path, replay, snapshot)

    def _check_commit(self, path: Path, stored: PersistedState, reached: int) -> None:
        """Raise LogCorrupted if committed entries are missing.

        All entries up to the commit index in the hard state were on this disk. So even the loss of
        several files is noticed, such as segments together with a snapshot of their entries.
        """
        last = stored.entries[-1].index if stored.entries else 0
        last = max(last, stored.snapshot.index if stored.snapshot else 0)
        reached = max(reached, stored.hard_state.commit)
        if reached > last:
            what = f"entries {last + 1} to {reached} are missing"
            raise LogCorrupted(path, 0, what)

    def _from_log(self, path: Path, replay: WalReplay) -> PersistedState:
        if replay.floor[0]:
            raise LogCorrupted(path, 0, f"the snapshot of entry {replay.floor[0]} is missing")
        if replay.entries and replay.entries[0].index != 1:
            first = replay.entries[0].index
            raise LogCorrupted(path, 0, f"it starts at entry {first} and there is no snapshot")
        return PersistedState(replay.hard_state, tuple(replay.entries))

    def _after_snapshot(self, path: Path, replay: WalReplay, meta: SnapshotMeta) -> PersistedState:
        if replay.floor[0] > meta.index:
            raise LogCorrupted(path, 0, f"the snapshot of entry {replay.floor[0]} is missing")
        entries = entries_after_snapshot(replay.entries, meta.index, meta.term)
        if entries and entries[0].index != meta.index + 1:
            what = f"it continues at entry {entries[0].index} after the snapshot of {meta.index}"
            raise LogCorrupted(path, 0, what)
        return PersistedState(replay.hard_state, tuple(entries), meta)

    def _write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        records: list[Record] = [hard_state_record(hard_state)] if hard_state else []
        records += map(entry_record, entries)
        self._segments.append(records)

    def _take_lock(self) -> None:
        if self._lock >= 0:
            return
        self._lock = os.open(self._directory / "lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise Conflict(
                f"{self._directory} is in use by another daemon; stop that first"
            ) from error

    def _close(self) -> None:
        self._log_thread.shutdown()
        self._state_thread.shutdown(cancel_futures=True)
        self._chunk_thread.shutdown(cancel_futures=True)
        with contextlib.suppress(OSError):  # the next start deletes the received parts, too
            self._snapshots.discard_received()
        self._segments.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
