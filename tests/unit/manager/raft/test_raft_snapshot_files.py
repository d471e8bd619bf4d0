"""Tests the files of snapshots: written as a stream, read from any position, never mixed up."""

import random
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from manager.raft.errors import LogCorrupted, NewerFormat
from manager.raft.keyring import Keyring
from manager.raft.message import SnapshotMeta
from manager.raft.snapshot_file import SnapshotReader, SnapshotWriter
from manager.raft.snapshot_store import SnapshotStore
from tests.support.raft.files import CONFIGURATION, opened, save, snapshot, snapshots, state_in

FRAME = 16
META = SnapshotMeta(7, 2, CONFIGURATION, 0, 0)
STATE = random.Random(1).randbytes(100)


@pytest.fixture(autouse=True)
def _no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    # not needed, because no power failure is tested here
    monkeypatch.setattr("os.fsync", lambda handle: None)
    monkeypatch.setattr("os.fdatasync", lambda handle: None)


def keyring(path: Path) -> Keyring:
    found = Keyring(path.parent / "keyring")
    found.load()
    return found


def write_snapshot(path: Path, state: bytes = STATE) -> SnapshotMeta:
    temporary = path.with_suffix(".tmp")
    writer = SnapshotWriter(temporary, META, keyring(path), frame_bytes=FRAME)
    rng, place = random.Random(2), 0
    while place < len(state):
        size = rng.randint(0, 40)
        writer.write_chunk(state[place : place + size])
        place += size
    return writer.finish(path)


def open_snapshot(path: Path) -> SnapshotReader:
    return SnapshotReader(path, keyring(path))


def read_state(path: Path) -> bytes:
    with open_snapshot(path) as reader:
        return b"".join(reader.chunks())


@pytest.mark.parametrize("size", [0, 1, FRAME - 1, FRAME, FRAME + 1, 100, 10 * FRAME])
def test_any_part_of_a_snapshot_can_be_read(tmp_path: Path, size: int) -> None:
    state = random.Random(size).randbytes(size)
    path = tmp_path / "s"
    meta = write_snapshot(path, state)
    assert meta == msgspec.structs.replace(META, size=size, crc=zlib.crc32(state))
    assert not list(tmp_path.glob("*.tmp"))
    with open_snapshot(path) as reader:
        assert reader.meta == meta
        assert b"".join(reader.chunks()) == state
        for offset in range(0, size + 3, 5):
            for length in (0, 1, FRAME, FRAME + 7, size):
                assert reader.read(offset, length) == state[offset : offset + length]


def test_any_changed_byte_is_reported_with_its_position(tmp_path: Path) -> None:
    path = tmp_path / "s"
    write_snapshot(path)
    content = path.read_bytes()
    for position in range(len(content)):
        for flip in (0x01, 0x80, 0xFF):
            damaged = bytearray(content)
            damaged[position] ^= flip
            if damaged.startswith(b"SHOALSNAPSHOT 3\n"):
                continue  # this damage looks like the format of a later release
            path.write_bytes(damaged)
            with pytest.raises(LogCorrupted, match=r"at byte \d+.*Check the disk") as error:
                read_state(path)
            assert str(path) in str(error.value)
    path.write_bytes(content)
    assert read_state(path) == STATE


def test_a_snapshot_of_a_later_release_is_not_reported_as_damage(tmp_path: Path) -> None:
    path = tmp_path / "s"
    path.write_bytes(b"SHOALSNAPSHOT 3\nmore")
    with pytest.raises(NewerFormat, match=r"has format 3.* do not move it away\. Install that"):
        read_state(path)


def test_every_shortened_or_longer_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "s"
    write_snapshot(path)
    content = path.read_bytes()
    for length in range(len(content)):
        path.write_bytes(content[:length])
        with pytest.raises(LogCorrupted, match="at byte"), open_snapshot(path):
            pass
    path.write_bytes(content + b"\0")
    with pytest.raises(LogCorrupted), open_snapshot(path):
        pass


def version_1(meta: SnapshotMeta, state: bytes) -> bytes:
    described = msgspec.msgpack.encode(meta)
    head = len(described).to_bytes(4, "big") + zlib.crc32(described).to_bytes(4, "big")
    return b"SHOALSNAPSHOT 1\n" + head + described + state


async def test_a_snapshot_of_an_earlier_release_is_read_and_checked(tmp_path: Path) -> None:
    taken = snapshot(7, data=STATE)
    path = tmp_path / f"snapshot-{7:016x}-{1:016x}"
    content = version_1(taken.meta, STATE)
    path.write_bytes(content)
    async with opened(tmp_path) as (disk, stored):
        assert stored.snapshot == taken.meta
        assert await state_in(disk, taken.meta) == STATE
        assert await disk.read_snapshot(taken.meta, 30, 40) == STATE[30:70]
    for position in range(len(content)):
        damaged = bytearray(content)
        damaged[position] ^= 1
        path.write_bytes(damaged)
        with pytest.raises(LogCorrupted):
            read_state(path)
        path.write_bytes(content[:position])
        with pytest.raises(LogCorrupted):
            read_state(path)


# The directory of snapshots


def pieces(state: bytes = STATE) -> Iterator[bytes]:
    yield state


def indexes(directory: Path) -> list[int]:
    return sorted(int(path.name.split("-")[1], 16) for path in directory.glob("snapshot-*"))


def store_in(directory: Path) -> SnapshotStore:
    return SnapshotStore(directory, keyring(directory / "snapshot"))


def save_at(store: SnapshotStore, index: int, *pinned: SnapshotMeta) -> SnapshotMeta:
    meta = store.save(msgspec.structs.replace(META, index=index), pieces(), lambda: None)
    store.prune(pinned)
    return meta


def test_a_snapshot_is_kept_while_it_is_sent(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    first = save_at(store, 1)
    for index in range(2, 9):
        save_at(store, index, first)
    assert indexes(tmp_path) == [1, 7, 8]
    assert store.read(first, 0, 1000) == STATE
    save_at(store, 9)
    assert indexes(tmp_path) == [8, 9]
    assert store.read(first, 0, 1000) is None


def test_other_files_do_not_count_as_snapshots_to_keep(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    strays = [tmp_path / name for name in ("snapshot-0", "snapshot-copy", "snapshot-copy2")]
    for path in strays:
        path.touch()
    for meta in [save_at(store, index) for index in (1, 2)]:
        assert store.read(meta, 0, 1000) == STATE
    assert all(path.exists() for path in strays)


def test_two_snapshots_of_the_same_entry_are_not_confused(tmp_path: Path) -> None:
    """A received snapshot may have other bytes than this member's own one of the same entry."""
    store = store_in(tmp_path)
    mine = save_at(store, 5)
    theirs = msgspec.structs.replace(mine, size=3, crc=zlib.crc32(b"abc"))
    store.receive_chunk(theirs, 0, b"abc")
    store.install_received(theirs)
    assert store.read(mine, 0, 10) is None
    assert store.read(theirs, 1, 10) == b"bc"


def test_a_failed_save_leaves_no_file(tmp_path: Path) -> None:
    def broken() -> Iterator[bytes]:
        yield bytes(1000)
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        store_in(tmp_path).save(META, broken(), lambda: None)
    assert not list(tmp_path.glob("snapshot-*"))


def test_an_interrupted_transfer_leaves_no_file(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    meta = msgspec.structs.replace(META, size=10, crc=zlib.crc32(b"0123456789"))
    store.receive_chunk(meta, 0, b"01234")
    store.receive_chunk(
        meta, 0, b"012"
    )  # as if another leader sent the snapshot again from its start
    assert len(list(tmp_path.glob("snapshot-*"))) == 1
    store.discard_received()
    assert not list(tmp_path.glob("snapshot-*"))


def received_files(directory: Path) -> list[Path]:
    return list(directory.glob("*received*"))


async def test_an_incomplete_received_snapshot_is_removed_at_the_start(
    tmp_path: Path,
) -> None:
    async with opened(tmp_path) as (disk, _):
        await save(disk, snapshot(3))
        await disk.receive_chunk(snapshot(9).meta, 0, b"the")
        [left] = received_files(tmp_path)
        content = left.read_bytes()
    left.write_bytes(content)
    async with opened(tmp_path) as (disk, stored):
        assert not received_files(tmp_path)
        assert stored.snapshot == snapshot(3).meta


async def test_a_renamed_snapshot_is_refused(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await save(disk, snapshot(3))
    [path] = snapshots(tmp_path)
    path.rename(path.with_name(f"snapshot-{4:016x}-{1:016x}"))
    with pytest.raises(LogCorrupted, match="belongs to entry 3"):
        async with opened(tmp_path):
            pass
