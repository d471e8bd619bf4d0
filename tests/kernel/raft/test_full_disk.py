"""Fills the disk with the Raft log, and checks that no incomplete entry is used.

After a restart with free space, the member continues.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from manager.raft.errors import StorageFailed
from manager.raft.message import Entry, HardState
from manager.raft.storage import FileStorage
from tests.support.raft.files import entries, save, snapshot

pytestmark = pytest.mark.root
SEGMENT = 64 << 10


@pytest.fixture(params=["tmpfs", "ext4"])
def small_disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Create a disk for a few Raft log segments, with a file that can be removed to make space."""
    at = tmp_path / "disk"
    at.mkdir()
    if request.param == "tmpfs":
        command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(at)]
    else:
        if shutil.which("mkfs.ext4") is None:
            pytest.skip("e2fsprogs is missing")
        image = tmp_path / "image"
        image.write_bytes(b"")
        os.truncate(image, 2 << 20)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=True, capture_output=True)
        command = ["mount", "-o", "loop", str(image), str(at)]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode:
        pytest.skip(f"this machine cannot mount: {mounted.stderr.strip()}")
    try:
        (at / "filler").write_bytes(bytes(256 << 10))
        yield at
    finally:
        subprocess.run(["umount", str(at)], check=True)


async def fill(disk: FileStorage, written: list[Entry]) -> None:
    """Write log entries until the disk is full. `written` gets all entries that were confirmed."""
    while True:
        first = len(written) + 1
        more = entries(first, first + 2, size=900)
        await disk.write(HardState(1, "m1", len(written)), more)
        written += more


async def test_a_full_disk_loses_no_confirmed_raft_entry(small_disk: Path) -> None:
    directory = small_disk / "raft"
    written: list[Entry] = []
    disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
    await disk.load()
    with pytest.raises(StorageFailed, match="No space left on device"):
        await fill(disk, written)
    await disk.close()
    assert len(written) > 100
    # while the disk is full, each start reads the log, and then fails to write
    for _ in range(3):
        disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
        stored = await disk.load()
        assert stored.entries == tuple(written)
        with pytest.raises(StorageFailed, match="No space left on device"):
            await fill(disk, written)
        await disk.close()
    (small_disk / "filler").unlink()
    disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
    assert (await disk.load()).entries == tuple(written)
    more = entries(len(written) + 1, len(written) + 60, size=900)
    await disk.write(None, more)
    await disk.close()
    disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
    assert (await disk.load()).entries == (*written, *more)
    await disk.close()


async def test_a_snapshot_that_does_not_fit_leaves_the_raft_log_complete(small_disk: Path) -> None:
    directory = small_disk / "raft"
    disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
    await disk.load()
    await disk.write(HardState(1, "m1", 0), entries(1, 9))
    before = sorted(path.name for path in directory.iterdir())
    with pytest.raises(StorageFailed, match="No space left on device"):
        await save(disk, snapshot(9, data=os.urandom(3 << 20)))
    await disk.close()
    assert sorted(path.name for path in directory.iterdir()) == before
    disk = FileStorage(directory, "m1", segment_bytes=SEGMENT)
    assert (await disk.load()).entries == tuple(entries(1, 9))
    await disk.close()
