"""Tests the Raft log and snapshots in real files.

Confirmed entries are found again after a restart, or the damage is reported.
"""

import os
import random
import stat
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from common.errors import Conflict
from manager.raft.errors import LogCorrupted, NewerFormat, SnapshotGone, StorageFailed
from manager.raft.keyring import Keyring
from manager.raft.message import Entry, EntryKind, HardState
from manager.raft.storage import FileStorage, PersistedState, Storage
from manager.raft.wal import (
    SECTOR,
    VERSION,
    Record,
    RecordKind,
    RecordWriter,
    SegmentHeader,
    header_record,
    scan_segment,
)
from manager.raft.wal_segments import wal_member_id
from tests.support.raft.disk import FakeDisk, Kept, Platter
from tests.support.raft.files import (
    SMALL,
    entries,
    install,
    opened,
    reopened,
    save,
    segments,
    snapshot,
    snapshots,
    state_in,
    write_plain_log,
)

TINY = 4096  # size of a segment in bytes, for tests that try each byte of a log


# These tests run with the real disk code, and with the simulated disk.

Reopen = Callable[[], Storage]


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Use a directory in memory, because ext4 flushes each of the many files that are replaced."""
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else tmp_path
    with tempfile.TemporaryDirectory(dir=memory) as directory:
        yield Path(directory)


@pytest.fixture(params=["files", "fake"])
def open_disk(request: pytest.FixtureRequest, tmp_path: Path) -> Reopen:
    platter = Platter()

    def reopen() -> Storage:
        if request.param == "files":
            return FileStorage(tmp_path, "m1", segment_bytes=SMALL)
        return FakeDisk(platter, random.Random(1))

    return reopen


async def stored_after(open_disk: Reopen, *steps: object) -> PersistedState:
    """Return the state at the next start after `steps`: writes (state, entries), and snapshots."""
    disk = open_disk()
    assert (await disk.load()).is_empty
    for step in steps:
        match step:
            case ("install", Kept() as received):
                await install(disk, received)
            case (state, new):
                await disk.write(state, new)  # type: ignore[arg-type]
            case Kept():
                await save(disk, step)
    await disk.close()
    disk = open_disk()
    stored = await disk.load()
    if stored.snapshot:
        assert await state_in(disk, stored.snapshot) == b"the state"
    await disk.close()
    return stored


async def test_written_entries_and_state_are_found_after_a_restart(open_disk: Reopen) -> None:
    stored = await stored_after(
        open_disk, (HardState(1, "m1", 0), entries(1, 3)), (HardState(2, "m2", 3), ())
    )
    assert stored == PersistedState(HardState(2, "m2", 3), tuple(entries(1, 3)))


async def test_a_write_replaces_all_entries_from_its_first_index_on(open_disk: Reopen) -> None:
    stored = await stored_after(open_disk, (None, entries(1, 9)), (None, entries(4, 5, term=2)))
    assert stored.entries == (*entries(1, 3), *entries(4, 5, term=2))


async def test_entries_before_a_snapshot_are_not_loaded(open_disk: Reopen) -> None:
    stored = await stored_after(open_disk, (None, entries(1, 9)), snapshot(6))
    assert stored.snapshot == snapshot(6).meta
    assert stored.entries == tuple(entries(7, 9))


async def test_a_received_snapshot_replaces_a_log_that_differs(open_disk: Reopen) -> None:
    received = snapshot(6, term=3)
    stored = await stored_after(
        open_disk, (None, entries(1, 9)), ("install", received), (None, entries(7, 8, term=3))
    )
    assert stored.snapshot == received.meta
    assert stored.entries == tuple(entries(7, 8, term=3))


async def test_replaced_entries_in_a_later_segment_stay_replaced(open_disk: Reopen) -> None:
    writes = [(None, entries(index, index, size=SMALL // 2)) for index in (1, 2, 3)]
    stored = await stored_after(open_disk, *writes, ("install", snapshot(2, term=3)))
    assert stored.entries == ()


async def test_parts_of_a_snapshot_can_be_read_until_it_is_replaced(open_disk: Reopen) -> None:
    disk = open_disk()
    await disk.load()
    await save(disk, snapshot(5, data=b"0123456789"))
    meta = snapshot(5, data=b"0123456789").meta
    assert await disk.read_snapshot(meta, 3, 4) == b"3456"
    await save(disk, snapshot(6))
    assert await disk.read_snapshot(meta, 8, 4) == b"89"  # the previous snapshot still exists
    await save(disk, snapshot(7))
    with pytest.raises(SnapshotGone):
        await disk.read_snapshot(meta, 0, 4)
    await disk.close()


# Files


async def test_all_segments_are_read_and_old_segments_are_removed(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        for index in range(1, 101):
            await disk.write(HardState(1, "m1", index - 1), entries(index, index, size=700))
    names = segments(tmp_path)
    assert len(names) > 8
    async with opened(tmp_path) as (disk, stored):
        assert stored == PersistedState(HardState(1, "m1", 99), tuple(entries(1, 100, size=700)))
        await save(disk, snapshot(95))
        await disk.write(None, entries(101, 101))
    left = segments(tmp_path)
    assert left
    assert left == names[-len(left) :]
    assert len(left) < 3
    stored = await reopened(tmp_path)
    assert stored.hard_state == HardState(1, "m1", 99)
    assert [entry.index for entry in stored.entries] == [96, 97, 98, 99, 100, 101]


async def test_an_entry_larger_than_a_segment_can_be_stored(tmp_path: Path) -> None:
    big = [Entry(1, 1, EntryKind.DATA, random.Random(1).randbytes(5 * SMALL))]
    zeros = [Entry(2, 1, EntryKind.DATA, bytes(5 * SMALL))]
    async with opened(tmp_path) as (disk, _):
        await disk.write(None, big)
        await disk.write(None, zeros)
    assert (await reopened(tmp_path)).entries == (*big, *zeros)


async def test_log_files_are_private_and_temporary_files_are_removed(tmp_path: Path) -> None:
    (tmp_path / ".log-0000000000000009.wal.new").write_bytes(b"half")
    (tmp_path / "snapshot-received.tmp").write_bytes(b"half")
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 1))
        await save(disk, snapshot(1))
    modes = modes_in(tmp_path)
    assert set(modes.values()) == {0o600}
    assert not [name for name in modes if name.endswith((".new", ".tmp"))]


def modes_in(directory: Path) -> dict[str, int]:
    return {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}


async def test_a_log_that_another_daemon_uses_is_refused(tmp_path: Path) -> None:
    async with opened(tmp_path):
        other = FileStorage(tmp_path, "m1")
        with pytest.raises(Conflict, match="in use"):
            await other.load()
        await other.close()


async def test_error_says_that_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(None, entries(1, 1))

        def full(handle: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr("os.fdatasync", full)
        with pytest.raises(StorageFailed, match="No space left on device"):
            await disk.write(None, entries(2, 2))


# Damage


async def small_log(directory: Path, *, plain: bool = False) -> PersistedState:
    """Write a small log with unusual records, and return its files.

    Some records cross sectors, contain many zeros, or end with them. The log is encrypted, or is
    one of version 1 with two encrypted entries at its end.
    """
    written = [
        *entries(1, 3, size=300),
        Entry(4, 1, EntryKind.DATA, b"z" * 700 + bytes(600)),
        *entries(5, 6, term=2, size=1000),
        Entry(7, 2, EntryKind.DATA, b"end" + bytes(150)),
    ]
    if plain:
        write_plain_log(directory, HardState(2, "m1", 4), written[:-2], TINY)
        written = written[-2:]
    async with opened(directory, segment_bytes=TINY) as (disk, _):
        for entry in written:
            await disk.write(HardState(entry.term, "", entry.index - 1), [entry])
    return await reopened(directory)


@pytest.fixture(params=["sealed", "plain"])
async def small_log_state(request: pytest.FixtureRequest, tmp_path: Path) -> PersistedState:
    return await small_log(tmp_path, plain=request.param == "plain")


async def is_refused(directory: Path, whole: PersistedState, where: str) -> bool:
    """Whether the log in `directory` is refused as corrupt. If not, it must equal `whole`."""
    try:
        found = await reopened(directory)
    except LogCorrupted as error:
        return str(directory) in str(error) and "at byte" in str(error)
    assert found == whole, where
    return False


@pytest.mark.long_matrix
@pytest.mark.sweep
async def test_one_changed_byte_never_shortens_the_log(
    tmp_path: Path, small_log_state: PersistedState
) -> None:
    assert len(small_log_state.entries) == 7
    paths = segments(tmp_path)
    assert len(paths) in (2, 3)
    rng = random.Random(7)
    refused = 0
    for path in paths:
        content = path.read_bytes()
        end = scan_segment(content).end
        for position in range(min(end + SECTOR, len(content))):
            damaged = bytearray(content)
            damaged[position] ^= rng.randrange(1, 256)
            path.write_bytes(damaged)
            refused += await is_refused(tmp_path, small_log_state, f"{path.name} at {position}")
        path.write_bytes(content)
    assert refused > 4500


@pytest.mark.release_check
@pytest.mark.long_matrix
@pytest.mark.sweep
async def test_a_byte_that_became_zero_never_shortens_the_log(
    tmp_path: Path, small_log_state: PersistedState
) -> None:
    for path in segments(tmp_path):
        content = path.read_bytes()
        for position in range(scan_segment(content).end):
            damaged = bytearray(content)
            damaged[position] = 0
            path.write_bytes(damaged)
            await is_refused(tmp_path, small_log_state, f"{path.name} at {position}")
        path.write_bytes(content)


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.usefixtures("small_log_state")
async def test_a_shortened_file_is_refused(tmp_path: Path) -> None:
    for path in segments(tmp_path):
        content = path.read_bytes()
        end = scan_segment(content).end + 2
        for length in (*range(min(end, len(content))), *range(end, len(content), 97)):
            path.write_bytes(content[:length])
            with pytest.raises(LogCorrupted):
                await reopened(tmp_path)
        path.write_bytes(content)


async def test_an_incomplete_last_write_is_removed_after_a_power_failure(tmp_path: Path) -> None:
    """All synced entries stay."""
    rng = random.Random(3)
    for round_number in range(300):
        directory = tmp_path / f"{round_number}"
        acknowledged = entries(1, rng.randint(1, 4), size=rng.randrange(900))
        count, size = rng.randint(1, 4), rng.randrange(900)
        unsynced = entries(len(acknowledged) + 1, len(acknowledged) + count, size=size)
        async with opened(directory) as (disk, _):
            await disk.write(HardState(1, "m1", 0), acknowledged)
            [path] = segments(directory)
            before = path.read_bytes()
            await disk.write(None, unsynced)
        after = bytearray(path.read_bytes())
        for sector in range(0, len(after), SECTOR):
            if rng.random() < 0.4:
                after[sector : sector + SECTOR] = before[sector : sector + SECTOR]
        path.write_bytes(after)
        found = (await reopened(directory)).entries
        possible = (*acknowledged, *unsynced)
        assert len(found) >= len(acknowledged)
        assert found == possible[: len(found)]
        # The member can then write new entries.
        async with opened(directory) as (disk, _):
            await disk.write(None, entries(len(found) + 1, len(found) + 1, term=2))
        assert len((await reopened(directory)).entries) == len(found) + 1


async def test_missing_sectors_of_the_last_write_cost_no_earlier_entry(tmp_path: Path) -> None:
    acknowledged = entries(1, 2, size=300)
    unsynced = [*entries(3, 5, size=700), Entry(6, 1, EntryKind.DATA, bytes(900))]
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), acknowledged)
        [path] = segments(tmp_path)
        before = path.read_bytes()
        await disk.write(HardState(2, "m1", 2), unsynced)
    after = path.read_bytes()
    changed = [
        at for at in range(0, SMALL, SECTOR) if after[at : at + SECTOR] != before[at : at + SECTOR]
    ]
    assert 7 <= len(changed) <= 10
    whole = (*acknowledged, *unsynced)
    lengths = set()
    for subset in range(1 << len(changed)):
        torn = bytearray(after)
        for bit, at in enumerate(changed):
            if subset >> bit & 1:
                torn[at : at + SECTOR] = before[at : at + SECTOR]
        path.write_bytes(torn)
        found = (await reopened(tmp_path)).entries
        assert len(found) >= len(acknowledged)
        assert found == whole[: len(found)]
        lengths.add(len(found))
    assert lengths == set(range(2, 7))


@pytest.mark.parametrize(
    ("harm", "message"),
    [
        pytest.param(lambda paths: paths[0].unlink(), "starts at entry", id="first segment gone"),
        pytest.param(lambda paths: paths[1].unlink(), "does not follow", id="middle segment gone"),
        pytest.param(lambda paths: paths[0].rename(paths[0].with_name("log-0000000000000000.wal")),
                     "written as segment 1", id="segment renamed"),
    ],
)  # fmt: skip
async def test_missing_and_renamed_segments_are_detected(
    tmp_path: Path, harm: Callable[[list[Path]], object], message: str
) -> None:
    async with opened(tmp_path) as (disk, _):
        for index in range(1, 40):
            await disk.write(None, entries(index, index, size=700))
    harm(segments(tmp_path))
    with pytest.raises(LogCorrupted, match=message):
        await reopened(tmp_path)


async def test_a_damaged_or_missing_snapshot_is_detected(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(None, entries(1, 9))
        await install(disk, snapshot(20, term=2))
        await disk.write(None, entries(21, 22, term=2))
    path = snapshots(tmp_path)[0]
    content = path.read_bytes()
    for position in range(len(content)):
        damaged = bytearray(content)
        damaged[position] ^= 0x10
        path.write_bytes(damaged)
        with pytest.raises(LogCorrupted):
            await reopened(tmp_path)
    path.unlink()
    with pytest.raises(LogCorrupted, match="snapshot of entry 20 is missing"):
        await reopened(tmp_path)


async def test_a_damaged_snapshot_is_not_needed_if_the_log_is_complete(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    directory = tmp_path / "raft"
    async with opened(directory) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 9))
        await save(disk, snapshot(4, data=b"older"))
        await save(disk, snapshot(7, data=b"newer"))
    path = snapshots(directory)[1]
    [content] = read_all(directory, path.name)
    damaged = b""
    for position in (0, 20, len(content) // 2, len(content) - 1):
        damaged = content[:position] + bytes([content[position] ^ 0x80]) + content[position + 1 :]
        path.write_bytes(damaged)
        async with opened(directory) as (_, stored):
            assert stored.snapshot == snapshot(4, data=b"older").meta
            assert stored.entries == tuple(entries(5, 9))
        assert len(snapshots(directory)) == 1
    assert read_all(tmp_path, "raft-snapshot-*.damaged*")[-1] == damaged
    assert "Nothing is lost" in caplog.text
    snapshots(directory)[0].write_bytes(b"")
    assert (await reopened(directory)).entries == tuple(entries(1, 9))


async def test_a_damaged_snapshot_is_not_read_as_an_empty_log(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), ())
        await save(disk, snapshot(5))
    snapshots(tmp_path)[0].write_bytes(b"")
    with pytest.raises(LogCorrupted, match="not a snapshot"):
        await reopened(tmp_path)
    assert len(snapshots(tmp_path)) == 1


def read_all(directory: Path, pattern: str) -> list[bytes]:
    return [path.read_bytes() for path in sorted(directory.glob(pattern))]


async def readable_part_of(directory: Path) -> PersistedState:
    disk = FileStorage(directory, "m1", segment_bytes=TINY)
    try:
        return await disk.load_intact_prefix()
    finally:
        await disk.close()


async def test_entries_before_the_damage_can_still_be_read(tmp_path: Path) -> None:
    whole = await small_log(tmp_path)
    lengths = set()
    for path in segments(tmp_path):
        [content] = read_all(tmp_path, path.name)
        for position in range(0, scan_segment(content).end, 61):
            damaged = content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :]
            path.write_bytes(damaged)
            found = (await readable_part_of(tmp_path)).entries
            assert found == whole.entries[: len(found)]
            assert read_all(tmp_path, path.name) == [damaged]
            lengths.add(len(found))
        path.write_bytes(content)
    assert lengths >= set(range(len(whole.entries)))


async def test_the_readable_part_can_be_an_older_snapshot(tmp_path: Path) -> None:
    async with opened(tmp_path) as (disk, _):
        for index in range(1, 41):
            await disk.write(HardState(1, "m1", index - 1), entries(index, index, size=900))
        await save(disk, snapshot(10))
        await save(disk, snapshot(38))
    assert len(segments(tmp_path)) < 3
    snapshots(tmp_path)[1].write_bytes(b"")
    with pytest.raises(LogCorrupted, match="0000000026-"):
        await reopened(tmp_path)
    found = await readable_part_of(tmp_path)
    assert (found.snapshot, found.entries) == (snapshot(10).meta, ())


async def test_a_snapshot_is_not_skipped_because_of_a_temporary_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 9))
        await save(disk, snapshot(4))
        await save(disk, snapshot(7))
    before = modes_in(tmp_path)

    def refuse(*_: object) -> bytes:
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr("os.pread", refuse)
        with pytest.raises(StorageFailed, match=r"Too many open files.*Allow more open files"):
            await reopened(tmp_path)
    assert modes_in(tmp_path) == before
    assert (await reopened(tmp_path)).snapshot == snapshot(7).meta


async def test_a_log_with_damage_before_its_last_write_is_refused(tmp_path: Path) -> None:
    """Only an incomplete last write can be removed, because it was never confirmed."""
    async with opened(tmp_path) as (disk, _):
        for index in range(1, 8):
            await disk.write(HardState(1, "m1", index - 1), entries(index, index, size=600))
    [path] = segments(tmp_path)
    [content] = read_all(tmp_path, path.name)
    last_state = scan_segment(content).offsets[-2]
    for sector in range(SECTOR, last_state // SECTOR * SECTOR, SECTOR):
        damaged = content[:sector] + bytes(SECTOR) + content[sector + SECTOR :]
        path.write_bytes(damaged)
        with pytest.raises(LogCorrupted):
            await reopened(tmp_path)
        assert read_all(tmp_path, path.name) == [damaged]


async def test_a_log_that_is_refused_is_not_changed(tmp_path: Path) -> None:
    """An incomplete last write is removed only after everything else was checked."""
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 3), entries(1, 2))
        await disk.write(None, entries(3, 3, size=900))
    [path] = segments(tmp_path)
    [content] = read_all(tmp_path, path.name)
    cut = scan_segment(content).end // SECTOR * SECTOR
    torn = content[:cut].ljust(len(content), b"\0")
    path.write_bytes(torn)
    with pytest.raises(LogCorrupted, match="entries 3 to 3 are missing"):
        await reopened(tmp_path)
    assert read_all(tmp_path, path.name) == [torn]


async def test_the_log_of_a_later_release_is_not_reported_as_damage(tmp_path: Path) -> None:
    header = SegmentHeader(VERSION + 1, "m1", 1, TINY, 0)
    content = RecordWriter().encode([header_record(header)]).ljust(TINY, b"\0")
    path = tmp_path / "log-0000000000000001.wal"
    path.write_bytes(content)
    with pytest.raises(NewerFormat, match="Install that release again, or a later one"):
        await reopened(tmp_path)
    assert read_all(tmp_path, path.name) == [content]


async def test_a_log_without_its_newest_segments_and_snapshot_is_refused(tmp_path: Path) -> None:
    """The remaining files look like a shorter log.

    The stored commit index shows that entries are missing.
    """
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 5))
        await save(disk, snapshot(5))
        # As if entries up to 20 were in segments that are lost together with the snapshot of 20.
        await disk.write(HardState(2, "m1", 20), [])
    with pytest.raises(LogCorrupted, match="entries 6 to 20 are missing"):
        await reopened(tmp_path)


async def test_the_log_of_another_member_is_refused(tmp_path: Path) -> None:
    await small_log(tmp_path)
    with pytest.raises(LogCorrupted, match="belongs to member m1"):
        async with opened(tmp_path, "m2"):
            pass


@pytest.mark.parametrize("index", [6, 9, 15])
async def test_a_crash_after_a_received_snapshot_loses_no_state(tmp_path: Path, index: int) -> None:
    """After a crash, a received snapshot may be on disk, while the log has the old entries."""
    received = snapshot(index, term=3)
    after = entries(index + 1, index + 2, term=3)
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 9))
    keyring = Keyring(tmp_path / "keyring")
    async with opened(tmp_path / "other", keyring=keyring) as (other, _):
        await save(other, received)
    [path] = snapshots(tmp_path / "other")
    path.rename(tmp_path / path.name)
    async with opened(tmp_path) as (disk, stored):
        assert stored == PersistedState(HardState(1, "m1", 0), (), received.meta)
        await disk.write(None, after)
    assert (await reopened(tmp_path)).entries == tuple(after)


def test_the_owner_of_a_log_is_read_from_the_first_valid_header(tmp_path: Path) -> None:
    unreadable = Record(RecordKind.HEADER, 0, 1, b"\xc1")
    (tmp_path / "log-0000000000000001.wal").write_bytes(RecordWriter().encode([unreadable]))
    with pytest.raises(LogCorrupted, match="no file contains the id of the member"):
        wal_member_id(tmp_path)
    header = header_record(SegmentHeader(VERSION, "m1", 2, TINY, 0))
    (tmp_path / "log-0000000000000002.wal").write_bytes(RecordWriter().encode([header]))
    assert wal_member_id(tmp_path) == "m1"
