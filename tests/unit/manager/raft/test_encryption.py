"""Tests the encryption of Raft files.

Their content cannot be read without the key, and cannot be used in another place or by another
manager.
"""

import random
import shutil
import struct
import zlib
from pathlib import Path

import msgspec
import pytest

from common.crypto.encryption import DecryptionFailed, FileCipher, new_key, new_salt
from manager.raft.errors import (
    EncryptionKeyMissing,
    IntegrityCheckFailed,
    LogCorrupted,
    NewerFormat,
)
from manager.raft.keyring import AutolockKeyWrapper, Keyring, new_unlock_key
from manager.raft.message import Entry, EntryKind, HardState
from manager.raft.snapshot_file import SnapshotReader, SnapshotWriter
from manager.raft.wal import (
    PLAIN_VERSION,
    SECTOR,
    VERSION,
    Record,
    RecordKind,
    RecordWriter,
    WalReplay,
    entry_record,
    read_header,
    scan_segment,
)
from manager.raft.wal_segments import WalSegments
from tests.support.raft.files import (
    SMALL,
    entries,
    opened,
    reopened,
    save,
    segments,
    snapshot,
    snapshots,
    write_plain_log,
)

# Encrypted data


def test_data_is_decrypted_only_with_the_same_key_salt_and_context() -> None:
    key, salt = new_key(), new_salt()
    sealed = FileCipher.for_file(key, salt, "log 1").seal(b"secret", b"here")
    assert b"secret" not in sealed
    assert FileCipher.for_file(key, salt, "log 1").open(sealed, b"here") == b"secret"
    for other, context in (
        (FileCipher.for_file(new_key(), salt, "log 1"), b"here"),
        (FileCipher.for_file(key, new_salt(), "log 1"), b"here"),
        (FileCipher.for_file(key, salt, "log 2"), b"here"),
        (FileCipher.for_file(key, salt, "log 1"), b"there"),
    ):
        with pytest.raises(DecryptionFailed):
            other.open(sealed, context)


def test_changed_or_shortened_data_is_not_decrypted() -> None:
    sealer = FileCipher.for_file(new_key(), new_salt(), "log 1")
    sealed = sealer.seal(b"secret", b"")
    for position in range(len(sealed)):
        changed = bytearray(sealed)
        changed[position] ^= 1
        for wrong in (bytes(changed), sealed[:position]):
            with pytest.raises(DecryptionFailed):
                sealer.open(wrong, b"")


def test_the_same_log_record_is_encrypted_differently_each_time() -> None:
    """An incomplete write is repeated at the same position, and no nonce may be used twice."""
    sealer = FileCipher.for_file(new_key(), new_salt(), "log 1")
    record = entry_record(Entry(1, 1, EntryKind.DATA, b"x" * 40))
    first, second = (RecordWriter(600, 7, sealer).encode([record]) for _ in range(2))
    head = 41
    assert first[head:] != second[head:]
    assert first[head : head + 12] != second[head : head + 12]


def test_encrypted_log_records_leave_no_sector_of_zeros() -> None:
    """A sector of zeros means an incomplete write, so encrypted data must not contain one."""

    class ManyZeros(FileCipher):
        def __init__(self) -> None:
            pass

        def seal(self, plain: bytes, context: bytes) -> bytes:
            return b"\0" * 12 + b"\0" * len(plain) + b"\0" * 16

    rng = random.Random(5)
    for sealer in (ManyZeros(), FileCipher.for_file(new_key(), new_salt(), "log 1")):
        for _ in range(400):
            begin = rng.randrange(3 * SECTOR)
            body = bytes(rng.randrange(1800))
            writer = RecordWriter(begin, 1, sealer)
            data = bytes(begin) + writer.encode([Record(RecordKind.ENTRY, 1, 1, body)])
            begin += 1 if begin % SECTOR == SECTOR - 1 else 0
            for sector in range(begin // SECTOR * SECTOR, len(data), SECTOR):
                part = data[max(sector, begin) : sector + SECTOR]
                assert len(part) - part.count(0) >= 2


# Files


async def test_log_entries_are_not_readable_on_disk(tmp_path: Path) -> None:
    secret = b"the very secret contents"
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), [Entry(1, 1, EntryKind.DATA, secret * 9)])
    for path in (*segments(tmp_path), tmp_path / "keyring"):
        assert secret not in path.read_bytes(), path
    assert (await reopened(tmp_path)).entries[0].data == secret * 9


async def test_the_keyring_of_another_member_is_not_reported_as_damage(
    tmp_path: Path,
) -> None:
    for name in ("a", "b"):
        async with opened(tmp_path / name) as (disk, _):
            await disk.write(HardState(1, "m1", 0), entries(1, 3))
    shutil.copy(tmp_path / "b" / "keyring", tmp_path / "a" / "keyring")
    before = {path: path.read_bytes() for path in segments(tmp_path / "a")}
    with pytest.raises(
        EncryptionKeyMissing, match=r"log-0+1\.wal is encrypted with data key .* not damaged"
    ):
        await reopened(tmp_path / "a")
    assert {path: path.read_bytes() for path in segments(tmp_path / "a")} == before


async def test_a_missing_keyring_is_reported_and_not_replaced(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    (tmp_path / "keyring").rename(tmp_path / "away")
    (tmp_path / "keyring.copy").unlink()
    with pytest.raises(EncryptionKeyMissing, match="Put back the keyring"):
        await reopened(tmp_path)
    assert not (tmp_path / "keyring").exists()
    (tmp_path / "away").rename(tmp_path / "keyring")
    assert len((await reopened(tmp_path)).entries) == 3


async def test_a_damaged_keyring_is_restored_from_its_copy_or_reported(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    path, copy = tmp_path / "keyring", tmp_path / "keyring.copy"
    content = path.read_bytes()
    for position in range(len(content)):
        for damaged in (
            content[:position],
            content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :],
        ):
            path.write_bytes(damaged)
            keyring = Keyring(path)
            keyring.load()
            assert len(keyring.key_ids) == 1
            assert path.read_bytes() == copy.read_bytes() == content
            for each in (path, copy):
                each.write_bytes(damaged)
            with pytest.raises(LogCorrupted, match="keyring"):
                keyring.load()
            assert path.read_bytes() == damaged
            copy.write_bytes(content)
    assert len((await reopened(tmp_path)).entries) == 3


def test_a_keyring_of_a_later_release_is_not_reported_as_damage(tmp_path: Path) -> None:
    path = tmp_path / "keyring"
    path.write_bytes(b"SHOALKEYRING 2\nmore")
    with pytest.raises(NewerFormat, match=r"format 2.*Install that release again, or a later one"):
        Keyring(path).load()
    assert [each.name for each in tmp_path.iterdir()] == ["keyring"]


@pytest.mark.parametrize("unlock_key", ["", "another"])
def test_locking_a_manager_leaves_no_readable_key_on_disk(tmp_path: Path, unlock_key: str) -> None:
    """The copy of the keyring and old damaged files contain keys, too."""
    path = tmp_path / "keyring"
    keyring = Keyring(path)
    secret = keyring.key_for_new_file("a").secret
    if unlock_key:
        keyring.set_wrapper(AutolockKeyWrapper(new_unlock_key(random.SystemRandom())))
    (tmp_path / "keyring.damaged").write_bytes(secret)
    (tmp_path / "keyring.copy.damaged-2").write_bytes(secret)
    keyring.set_wrapper(AutolockKeyWrapper(new_unlock_key(random.SystemRandom())))
    assert sorted(each.name for each in tmp_path.iterdir()) == ["keyring", "keyring.copy"]
    assert (tmp_path / "keyring.copy").read_bytes() == path.read_bytes()
    assert secret not in path.read_bytes()


async def test_moved_or_forged_log_records_are_refused(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    [path] = segments(tmp_path)
    content = path.read_bytes()
    found = scan_segment(content)
    header, state, *others = found.records
    moved = [others[1], others[0], others[2]]
    forged = [entry_record(Entry(1, 1, EntryKind.DATA, b"forged")), *others[1:]]
    renumbered = [Record(RecordKind.ENTRY, 1, 2, others[0].payload), *others[1:]]
    for records in (moved, forged, renumbered):
        data = RecordWriter().encode([header, state, *records])
        path.write_bytes(data.ljust(len(content), b"\0"))
        with pytest.raises(IntegrityCheckFailed, match=r"at byte \d+: the record is complete"):
            await reopened(tmp_path)
    path.write_bytes(content)
    assert len((await reopened(tmp_path)).entries) == 3


async def test_an_unencrypted_log_is_read_and_new_entries_are_encrypted(tmp_path: Path) -> None:
    """An incomplete last write is removed before the next file begins."""
    old = entries(1, 20, size=900)
    write_plain_log(tmp_path, HardState(3, "m1", 18), old)
    last = segments(tmp_path)[-1]
    content = last.read_bytes()
    found = scan_segment(content)
    lost = RecordWriter(found.end, found.chain).encode([entry_record(entries(21, 21, size=900)[0])])
    boundary = found.end // SECTOR * SECTOR + SECTOR
    torn = content[: found.end] + lost[: boundary - found.end]
    last.write_bytes(torn.ljust(len(content), b"\0"))
    count = len(segments(tmp_path))
    async with opened(tmp_path) as (disk, stored):
        assert stored.entries == tuple(old)
        await disk.write(HardState(4, "m1", 20), entries(21, 22, term=4))
    versions = [
        read_header(scan_segment(path.read_bytes()).records[0]).version
        for path in segments(tmp_path)
    ]
    assert versions == [PLAIN_VERSION] * count + [VERSION]
    stored = await reopened(tmp_path)
    assert stored.hard_state == HardState(4, "m1", 20)
    assert stored.entries == (*old, *entries(21, 22, term=4))
    async with opened(tmp_path) as (disk, _):
        await save(disk, snapshot(20, term=3))
    assert len(segments(tmp_path)) == 1


# Rotation


async def test_key_rotations_between_writes_and_restarts_lose_no_entry(tmp_path: Path) -> None:
    rng = random.Random(189)
    written: list[Entry] = []
    kept = 0
    for _ in range(12):
        async with opened(tmp_path) as (disk, stored):
            assert stored.entries == tuple(written[kept:])
            for _ in range(rng.randrange(12)):
                match rng.randrange(6):
                    case 0:
                        before = disk.keyring.current_key_id
                        disk.keyring.rotate()
                        assert disk.keyring.current_key_id != before
                    case 1 if len(written) > kept:
                        kept = rng.randrange(kept + 1, len(written) + 1)
                        await save(disk, snapshot(kept))
                    case _:
                        more = entries(len(written) + 1, len(written) + 3, size=900)
                        await disk.write(HardState(1, "m1", len(written)), more)
                        written += more
    assert (await reopened(tmp_path)).entries == tuple(written[kept:])


async def test_an_old_key_is_removed_with_the_last_log_file_that_needs_it(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
        old = disk.keyring.current_key_id
        disk.keyring.rotate()
        await disk.write(None, entries(4, 6))
        assert old in disk.keyring.key_ids
        await save(disk, snapshot(2))  # entry 3 is still in the segment with the old key
        assert old in disk.keyring.key_ids
        await save(disk, snapshot(3))
        assert disk.keyring.key_ids == (disk.keyring.current_key_id,)
    assert (await reopened(tmp_path)).entries == tuple(entries(4, 6))


async def test_a_crash_between_new_key_and_new_segment_loses_no_entry(
    tmp_path: Path,
) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    keyring = Keyring(tmp_path / "keyring")
    keyring.load()
    keyring.rotate()
    async with opened(tmp_path) as (disk, stored):
        assert stored.entries == tuple(entries(1, 3))
        await disk.write(None, entries(4, 4))
    newest = read_header(scan_segment(segments(tmp_path)[-1].read_bytes()).records[0])
    assert newest.key_id == keyring.current_key_id
    assert (await reopened(tmp_path)).entries == tuple(entries(1, 4))


def test_each_segment_contains_the_id_of_its_key(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    log = WalSegments(directory=tmp_path, member_id="m1", segment_bytes=SMALL, keyring=keyring)
    log.append([entry_record(entry) for entry in entries(1, 2)])
    log.close()
    header = read_header(scan_segment(segments(tmp_path)[0].read_bytes()).records[0])
    assert (header.version, header.key_id) == (VERSION, keyring.current_key_id)
    again = WalSegments(
        directory=tmp_path, member_id="m1", segment_bytes=SMALL, keyring=Keyring(tmp_path / "other")
    )
    with pytest.raises(EncryptionKeyMissing):
        again.load(WalReplay())
    again.close()


# Snapshots


STATE = random.Random(4).randbytes(700)
FRAME = 256


def write_snapshot(directory: Path, keyring: Keyring, index: int = 5) -> Path:
    """Write a snapshot with three parts."""
    meta = snapshot(index).meta
    path = directory / f"snapshot-{index:016x}-{1:016x}"
    writer = SnapshotWriter(directory / "snapshot.tmp", meta, keyring, frame_bytes=FRAME)
    writer.write_chunk(STATE)
    writer.finish(path)
    return path


def read_snapshot(path: Path, keyring: Keyring) -> bytes:
    with SnapshotReader(path, keyring) as reader:
        return b"".join(reader.chunks())


def test_an_encrypted_snapshot_can_be_read_from_any_position(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    path = write_snapshot(tmp_path, keyring)
    content = path.read_bytes()
    assert not [at for at in range(0, 690, 10) if STATE[at : at + 10] in content]
    assert read_snapshot(path, keyring) == STATE
    with SnapshotReader(path, keyring) as reader:
        for offset, length in ((0, 700), (250, 20), (512, 188), (699, 5), (700, 1)):
            assert reader.read(offset, length) == STATE[offset : offset + length]


def test_any_changed_or_missing_byte_of_a_snapshot_is_detected(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    path = write_snapshot(tmp_path, keyring)
    content = path.read_bytes()
    for position in range(len(content)):
        changed = bytearray(content)
        changed[position] ^= 0x20
        for damaged in (bytes(changed), content[:position]):
            path.write_bytes(damaged)
            with pytest.raises(LogCorrupted, match=path.name):
                read_snapshot(path, keyring)


def test_a_snapshot_of_another_keyring_is_not_reported_as_damage(tmp_path: Path) -> None:
    path = write_snapshot(tmp_path, Keyring(tmp_path / "keyring"))
    other = Keyring(tmp_path / "other")
    other.rotate()
    with pytest.raises(EncryptionKeyMissing, match=r"snapshot-0+5-0+1 is encrypted with data key"):
        read_snapshot(path, other)


def test_a_snapshot_with_moved_missing_or_foreign_frames_is_refused(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    path = write_snapshot(tmp_path, keyring)
    other = write_snapshot(tmp_path, keyring, 6).read_bytes()
    content = path.read_bytes()
    size, seed = struct.unpack_from(">II", content, 16)
    begin, step = 24 + size, 8 + FRAME + 28
    frames = [content[begin + 8 + at : begin + step + at] for at in (0, step)]
    [other_size] = struct.unpack_from(">I", other, 16)
    foreign = other[24 + other_size + 8 : 24 + other_size + step]

    def with_frame(number: int, stored: bytes) -> bytes:
        crc = zlib.crc32(stored, zlib.crc32(struct.pack(">QI", number, seed)))
        at = begin + number * step
        return content[:at] + struct.pack(">II", len(stored), crc) + stored + content[at + step :]

    assert with_frame(1, frames[1]) == content
    end = struct.pack(">QI", FRAME, zlib.crc32(STATE[:FRAME])) + content[-32:-4]
    shorter = content[: begin + step] + end + struct.pack(">I", zlib.crc32(end, seed))
    for forged in (with_frame(1, frames[0]), with_frame(0, foreign), shorter):
        path.write_bytes(forged)
        with pytest.raises(IntegrityCheckFailed, match="at byte"):
            read_snapshot(path, keyring)


def test_unencrypted_snapshots_of_earlier_releases_are_read(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    meta = snapshot(5, data=STATE).meta
    path = tmp_path / "snapshot"
    one = msgspec.msgpack.encode(meta)
    head = b"SHOALSNAPSHOT 1\n" + struct.pack(">II", len(one), zlib.crc32(one))
    path.write_bytes(head + one + STATE)
    assert read_snapshot(path, keyring) == STATE
    two = msgspec.msgpack.encode((meta.index, meta.term, meta.configuration, 1024))
    seed = zlib.crc32(two)
    frame = zlib.crc32(STATE, zlib.crc32(struct.pack(">QI", 0, seed)))
    end = struct.pack(">QI", len(STATE), zlib.crc32(STATE))
    path.write_bytes(
        b"SHOALSNAPSHOT 2\n" + struct.pack(">II", len(two), seed) + two
        + struct.pack(">II", len(STATE), frame) + STATE
        + end + struct.pack(">I", zlib.crc32(end, seed))
    )  # fmt: skip
    assert read_snapshot(path, keyring) == STATE


async def test_a_snapshot_that_was_written_again_keeps_its_new_key(tmp_path: Path) -> None:
    """The new file replaces the old one, and has the same name."""
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
        await save(disk, snapshot(3))
        disk.keyring.rotate()
        await save(disk, snapshot(3))
        disk.keyring.rotate()
        await disk.write(None, entries(4, 4))
        await save(disk, snapshot(3))
    assert (await reopened(tmp_path)).snapshot == snapshot(3).meta


async def test_locking_a_manager_replaces_its_readable_key(tmp_path: Path) -> None:
    """When a manager is locked, its key is replaced, because it was readable until then.

    No crash leaves a locked keyring that still uses the old key.
    """
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
        open_key = disk.keyring.current_key_id
        guard = AutolockKeyWrapper(new_unlock_key(random.Random(1)))
        disk.keyring.set_wrapper(guard)
        assert disk.keyring.current_key_id != open_key
        await disk.write(None, entries(4, 4))
    newest = read_header(scan_segment(segments(tmp_path)[-1].read_bytes()).records[0])
    assert newest.key_id != open_key
    async with opened(tmp_path, keyring=Keyring(tmp_path / "keyring", guard)) as (disk, stored):
        assert stored.entries == tuple(entries(1, 4))
        await save(disk, snapshot(4))
        assert open_key not in disk.keyring.key_ids


async def test_an_old_key_is_removed_with_the_last_snapshot_that_needs_it(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
        for index in (2, 3):
            await save(disk, snapshot(index))
        old = disk.keyring.rotate() and disk.keyring.key_ids[0]
        assert old in disk.keyring.key_ids
        await save(disk, snapshot(3))
        assert disk.keyring.key_ids == (disk.keyring.current_key_id,)
        assert len(snapshots(tmp_path)) == 1
    assert (await reopened(tmp_path)).snapshot == snapshot(3).meta
