"""Tests disks that are full, fail to sync, or stop at any step.

Confirmed entries must be there at the next start, no entry may be incomplete, and a failed sync
must never be repeated.
"""

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from common.disk import atomic_files
from manager.force_new_cluster import make_sole_member
from manager.raft import file_io
from manager.raft.errors import LogCorrupted, StorageFailed
from manager.raft.keyring import Keyring
from manager.raft.message import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    SnapshotMeta,
    encode_configuration,
)
from manager.raft.snapshot_file import SnapshotWriter
from manager.raft.storage import FileStorage
from manager.raft.wal import WalReplay, entry_record
from manager.raft.wal_preallocation import SPARES_MAX, SegmentPreallocator
from manager.raft.wal_segments import WalSegments
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.raft.files import (
    SMALL,
    entries,
    opened,
    reopened,
    save,
    segments,
    snapshot,
    snapshots,
)
from tests.support.raft.world import member


class FailingFiles:
    """Files that accept a limited number of bytes and syncs, and then fail."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.room: int | None = None
        self.syncs_left: int | None = None
        self.syncs_failed = 0
        self._pwrite, self._write = os.pwrite, os.write
        self._fdatasync, self._fsync = os.fdatasync, os.fsync
        patch.setattr("os.pwrite", self.pwrite)
        patch.setattr("os.write", self.write)
        patch.setattr("os.fdatasync", lambda handle: self.sync(handle, self._fdatasync))
        patch.setattr("os.fsync", lambda handle: self.sync(handle, self._fsync))

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> int:
        if not any(data):  # writing zeros into an existing file needs no space
            return self._pwrite(handle, data, offset)
        return self._pwrite(handle, data[: self._take(len(data))], offset)

    def write(self, handle: int, data: bytes | memoryview) -> int:
        return self._write(handle, data[: self._take(len(data))])

    def sync(self, handle: int, real: Callable[[int], None]) -> None:
        if self.syncs_left is not None:
            if self.syncs_left == 0:
                self.syncs_failed += 1
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self.syncs_left -= 1
        real(handle)

    def _take(self, wanted: int) -> int:
        if self.room is None:
            return wanted
        if self.room == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        taken = min(wanted, self.room)
        self.room -= taken
        return taken


async def write_until_failure(
    disk: FileStorage, acknowledged: list[Entry], before: Callable[[int], None] = lambda index: None
) -> None:
    """Write two entries at a time until a write fails. Record the confirmed entries."""
    while True:
        index = len(acknowledged) + 1
        before(index)
        more = entries(index, index + 1, size=800)
        await disk.write(None, more)
        acknowledged += more


@pytest.fixture
def failing_files(monkeypatch: pytest.MonkeyPatch) -> FailingFiles:
    return FailingFiles(monkeypatch)


async def test_a_disk_that_becomes_full_leaves_no_incomplete_entry(
    tmp_path: Path, failing_files: FailingFiles
) -> None:
    """A full disk can cut a write at any byte, unlike a power failure."""
    for room in (*range(1, 2600, 61), *range(2600, 14_000, 701)):
        directory = tmp_path / f"{room}"
        acknowledged: list[Entry] = []
        failing_files.room = None
        async with opened(directory) as (disk, _):
            await disk.write(HardState(1, "m1", 0), entries(1, 1))
            acknowledged += entries(1, 1)
            failing_files.room = room
            with pytest.raises(StorageFailed, match=r"No space left.* Free some space"):
                await write_until_failure(disk, acknowledged)
        failing_files.room = None
        async with opened(directory) as (disk, stored):
            assert stored.entries == tuple(acknowledged), room
            more = entries(len(acknowledged) + 1, len(acknowledged) + 1, term=2)
            await disk.write(None, more)
        assert (await reopened(directory)).entries == (*acknowledged, *more)


def test_a_snapshot_that_cannot_begin_leaves_no_file(
    tmp_path: Path, failing_files: FailingFiles
) -> None:
    keyring, path = Keyring(tmp_path / "keyring"), tmp_path / "snapshot.tmp"
    keyring.rotate()
    failing_files.room = 0
    with pytest.raises(OSError, match="No space left"):
        SnapshotWriter(path, SnapshotMeta(1, 1, Configuration(), 0, 0), keyring)
    assert not path.exists()


async def test_a_log_is_closed_on_a_disk_that_has_become_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The received part of a snapshot cannot be deleted, but the log can be opened again."""
    disk = FileStorage(tmp_path, "m1")
    await disk.load()
    await disk.receive_chunk(snapshot(3).meta, 0, b"the")
    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.unlink", Mock(side_effect=OSError(errno.EROFS, "read-only")))
        await disk.close()
    assert (await reopened(tmp_path)).is_empty
    assert not snapshots(tmp_path)


async def test_a_failed_sync_is_never_repeated(tmp_path: Path, failing_files: FailingFiles) -> None:
    """The kernel drops data that it could not write, so a second sync would wrongly succeed."""
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
        failing_files.syncs_left = 0
        with pytest.raises(StorageFailed, match="Input/output error"):
            await disk.write(None, entries(4, 4))
        failing_files.syncs_left = None
        assert failing_files.syncs_failed == 1
        before = segments(tmp_path)[0].read_bytes()
        for _ in range(2):
            with pytest.raises(StorageFailed, match="an earlier write has failed"):
                await disk.write(None, entries(5, 5))
        assert segments(tmp_path)[0].read_bytes() == before
    found = (await reopened(tmp_path)).entries
    assert found in (tuple(entries(1, 3)), tuple(entries(1, 4)))


async def test_the_log_is_synced_at_the_start(tmp_path: Path, failing_files: FailingFiles) -> None:
    """If a process was killed before a sync, its last entry may be only in the kernel's memory.

    So the next process syncs the log before the leader may count this entry.
    """
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    failing_files.syncs_left = 0
    with pytest.raises(StorageFailed):
        await reopened(tmp_path)
    failing_files.syncs_left = None
    assert len((await reopened(tmp_path)).entries) == 3


@pytest.mark.parametrize("budget", range(6))
async def test_a_failed_sync_during_a_change_of_segments_loses_no_entry(
    tmp_path: Path, failing_files: FailingFiles, budget: int
) -> None:
    acknowledged = entries(1, 1)

    def full_at(index: int) -> None:
        if index == 8:  # these entries do not fit into the first segment
            failing_files.syncs_left = budget

    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), acknowledged)
        with pytest.raises(StorageFailed):
            await write_until_failure(disk, acknowledged, full_at)
    failing_files.syncs_left = None
    found = (await reopened(tmp_path)).entries
    assert list(found[: len(acknowledged)]) == acknowledged
    assert list(found[1:]) == entries(2, len(found), size=800)


async def test_force_new_cluster_succeeds_although_old_files_remain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`swarm init --force-new-cluster` succeeds as soon as the log has the new cluster."""
    both = encode_configuration(Configuration((member("m1"), member("m2"))))
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 1), [Entry(1, 1, EntryKind.CONFIGURATION, both)])
    refused = Mock(side_effect=OSError(errno.EIO, os.strerror(errno.EIO)))
    with monkeypatch.context() as patch:
        patch.setattr(WalSegments, "prune", refused)
        await make_sole_member(FileStorage(tmp_path, "m1"), member("m1"), LoopClock())
    assert refused.called
    stored = await reopened(tmp_path)
    assert stored.snapshot is not None
    assert stored.snapshot.configuration.members == (member("m1"),)


async def test_removed_segments_that_come_back_are_ignored(tmp_path: Path) -> None:
    """A power failure can undo the removal of any old segment."""
    rng = random.Random(2)
    async with opened(tmp_path) as (disk, _):
        for index in range(1, 80):
            await disk.write(HardState(1, "m1", index - 1), entries(index, index, size=900))
        old = {path: path.read_bytes() for path in segments(tmp_path)}
        await save(disk, snapshot(60))
        kept = segments(tmp_path)
    whole = await reopened(tmp_path)
    assert len(whole.entries) == 19
    gone = [path for path in old if path not in kept]
    assert len(gone) > 5
    for _ in range(40):
        for path in gone:
            if rng.random() < 0.5:
                path.write_bytes(old[path])
        assert await reopened(tmp_path) == whole
        assert segments(tmp_path)[-len(kept) :] == kept
        async with opened(tmp_path) as (disk, _):
            await save(disk, snapshot(60))
        assert segments(tmp_path) == kept
    kept[0].unlink()
    gone[0].write_bytes(old[gone[0]])
    with pytest.raises(LogCorrupted, match="it continues at entry"):
        await reopened(tmp_path)


# Spare files for new segments


def test_there_are_at_most_two_spare_files_filled_with_zeros(tmp_path: Path) -> None:
    spares = SegmentPreallocator(tmp_path, SMALL)
    old = []
    for number in range(5):
        old.append(tmp_path / f"old-{number}")
        old[-1].write_bytes(b"\xff" * SMALL)
    spares.recycle(old)
    spares._thread.shutdown()
    taken = [spares.take_spare() for _ in range(SPARES_MAX + 1)]
    assert taken[SPARES_MAX] is None
    for path in taken[:SPARES_MAX]:
        assert path is not None
        assert path.read_bytes() == bytes(SMALL)
        assert path.suffix == ".tmp"
    assert len(list(tmp_path.iterdir())) == SPARES_MAX
    spares.close()


def test_an_old_segment_is_erased_only_after_its_removal_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a power failure could bring the erased file back."""
    steps: list[str] = []
    real_sync, real_write = atomic_files.sync_directory, file_io.write_at
    monkeypatch.setattr(
        atomic_files, "sync_directory", lambda at: (steps.append("names"), real_sync(at))
    )
    monkeypatch.setattr(
        file_io, "write_at", lambda *args: (steps.append("zeros"), real_write(*args))
    )
    old = tmp_path / "old"
    old.write_bytes(b"\xff" * SMALL)
    spares = SegmentPreallocator(tmp_path, SMALL)
    spares.recycle([old])
    spares._thread.shutdown()
    assert steps == ["names", "zeros"]
    spares.close()


def test_a_full_disk_prevents_only_the_spare_file(
    tmp_path: Path, failing_files: FailingFiles, caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    spares = SegmentPreallocator(tmp_path, SMALL)
    with monkeypatch.context() as patch:
        patch.setattr("os.pwrite", full)
        spares.prepare_spare()
        spares._thread.shutdown()
    assert spares.take_spare() is None
    assert not list(tmp_path.iterdir())
    assert "free some space on its disk" in caplog.text
    spares.close()


def test_the_files_of_old_segments_are_used_for_new_segments(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    log = WalSegments(directory=tmp_path, member_id="m1", segment_bytes=SMALL, keyring=keyring)
    used: set[int] = set()
    index = 0
    for _ in range(30):
        for _ in range(6):
            index += 1
            log.append([entry_record(entries(index, index, size=900)[0])])
        log.prune(index - 5)
        # waits until the thread has prepared all spare files
        log._spares._thread.submit(lambda: None).result()
        used |= {path.stat().st_ino for path in segments(tmp_path)}
        assert len(list(tmp_path.iterdir())) <= 3 + SPARES_MAX
    log.close()
    found = WalReplay()
    again = WalSegments(directory=tmp_path, member_id="m1", segment_bytes=SMALL, keyring=keyring)
    again.load(found)
    again.close()
    assert [entry.index for entry in found.entries][-5:] == list(range(index - 4, index + 1))
    assert len(used) < 12


async def test_an_incomplete_new_segment_is_removed_at_the_start(tmp_path: Path) -> None:
    """The crash happened after the header was written, and before the file was renamed."""
    async with opened(tmp_path) as (disk, _):
        await disk.write(HardState(1, "m1", 0), entries(1, 3))
    [path] = segments(tmp_path)
    (tmp_path / "spare-1.tmp").write_bytes(path.read_bytes())
    assert len((await reopened(tmp_path)).entries) == 3
    assert not (tmp_path / "spare-1.tmp").exists()


async def test_entries_in_reused_files_are_found_after_a_restart(tmp_path: Path) -> None:
    rng = random.Random(11)
    last = kept = 0
    log: dict[int, Entry] = {}
    for _ in range(8):
        async with opened(tmp_path) as (disk, stored):
            assert stored.entries == tuple(log[index] for index in range(kept + 1, last + 1))
            for _ in range(40):
                last += 1
                log[last] = Entry(last, 1, EntryKind.DATA, rng.randbytes(rng.randrange(1500)))
                await disk.write(HardState(1, "m1", last - 1), [log[last]])
                if rng.random() < 0.2:
                    kept = rng.randrange(kept, last) + 1
                    await save(disk, snapshot(kept))
