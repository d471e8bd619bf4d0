"""Writes and opens Raft logs and snapshots in real files, also in older formats."""

import contextlib
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import TypeVar

import msgspec

from manager.raft.keyring import Keyring
from manager.raft.message import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from manager.raft.storage import FileStorage, PersistedState, Storage
from manager.raft.wal import (
    PLAIN_VERSION,
    Record,
    RecordKind,
    RecordWriter,
    entry_record,
    hard_state_record,
)
from tests.support.raft.disk import Kept
from tests.support.raft.world import member

_T = TypeVar("_T")

SMALL = 8192  # size of a log segment in bytes
CONFIGURATION = Configuration((member("m1"),))


def entries(first: int, last: int, term: int = 1, size: int = 20) -> list[Entry]:
    return [
        Entry(index, term, EntryKind.DATA, b"%d:" % index + b"x" * size)
        for index in range(first, last + 1)
    ]


def snapshot(index: int, term: int = 1, data: bytes = b"the state") -> Kept:
    meta = SnapshotMeta(index, term, CONFIGURATION, len(data), zlib.crc32(data))
    return Kept(meta, data)


async def save(disk: Storage, taken: Kept, *pinned: SnapshotMeta) -> None:
    """Save a snapshot in parts of two bytes.

    Its metadata lacks the size and checksum, which `disk` adds.
    """
    described = msgspec.structs.replace(taken.meta, size=0, crc=0)
    data = taken.data
    pieces = (data[begin : begin + 2] for begin in range(0, len(data), 2))
    assert await disk.save_snapshot(described, pieces, pinned) == taken.meta


async def install(disk: Storage, received: Kept) -> None:
    """Receive a snapshot in parts of four bytes, and install it."""
    for begin in range(0, max(len(received.data), 1), 4):
        await disk.receive_chunk(received.meta, begin, received.data[begin : begin + 4])
    await disk.install_snapshot(received.meta)


class Fed:
    """Collects the parts of a snapshot, without creating a state from them."""

    def __init__(self) -> None:
        self.data = b""
        self.ended = False

    def add_chunk(self, piece: bytes | memoryview) -> None:
        self.data += piece

    def end(self) -> Iterator[None]:
        yield
        self.ended = True

    def activate(self) -> None: ...


async def state_in(disk: Storage, meta: SnapshotMeta) -> bytes:
    """Return the state that a member would get from a snapshot."""
    fed = Fed()
    await disk.load_snapshot_into(meta, fed)
    assert fed.ended
    return fed.data


@contextlib.asynccontextmanager
async def opened(
    directory: Path,
    member_id: str = "m1",
    *,
    keyring: Keyring | None = None,
    segment_bytes: int = SMALL,
) -> AsyncIterator[tuple[FileStorage, PersistedState]]:
    disk = FileStorage(directory, member_id, keyring=keyring, segment_bytes=segment_bytes)
    try:
        yield disk, await disk.load()
    finally:
        await disk.close()


class _Inline(Executor):
    def submit(self, function, /, *args):
        done = Future()
        try:
            done.set_result(function(*args))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)
        return done


class _InlineDisk(FileStorage):
    """Works in the caller's thread.

    Tests open a log once for each of its bytes, and would mostly wait for threads to start and end.
    """

    async def _run(self, thread: Executor, function: Callable[[], _T]) -> _T:
        return await super()._run(_Inline(), function)

    async def close(self) -> None:
        self._close()


async def reopened(directory: Path, keyring: Keyring | None = None) -> PersistedState:
    """Open the Raft log again, and return its content. Read the whole snapshot, too."""
    disk = _InlineDisk(directory, "m1", keyring=keyring, segment_bytes=SMALL)
    try:
        stored = await disk.load()
        if stored.snapshot:
            await state_in(disk, stored.snapshot)
        return stored
    finally:
        await disk.close()


def segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("log-*"))


def snapshots(directory: Path) -> list[Path]:
    return sorted(directory.glob("snapshot-*"))


def write_plain_log(
    directory: Path, state: HardState, written: Iterable[Entry], segment_bytes: int = SMALL
) -> None:
    """Write Raft log files in format version 1, which is not encrypted."""
    directory.mkdir(exist_ok=True)
    waiting = [entry_record(entry) for entry in written]
    number, chain = 1, 0
    while True:
        writer = RecordWriter()
        header = msgspec.msgpack.encode((PLAIN_VERSION, "m1", number, segment_bytes, chain))
        first = Record(RecordKind.HEADER, 0, number, header)
        content = writer.encode([first, hard_state_record(state)])
        while waiting and writer.position + _bound(waiting[0]) <= segment_bytes:
            content += writer.encode([waiting.pop(0)])
        path = directory / f"log-{number:016d}.wal"
        path.write_bytes(content.ljust(segment_bytes, b"\0"))
        number, chain = number + 1, writer.chain
        if not waiting:
            return


def _bound(record: Record) -> int:
    return 60 + len(record.payload) * 3 // 2
