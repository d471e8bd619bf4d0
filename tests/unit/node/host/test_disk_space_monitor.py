"""Tests the warning before a disk is full. Managers get the warning only when it has changed."""

import asyncio
import logging
import os
import tempfile
from pathlib import Path

import pytest

from common.disk import disk_space, local_disks, usage_breakdown
from common.disk.disk_space import DiskSpace
from common.disk.mount_table import MountEntry
from node.host import disk_space_monitor
from node.host.disk_space_monitor import DiskSpaceMonitor

GB = 10**9


@pytest.fixture
def free(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Return the free bytes of a disk of 100 GB. The test can change them."""
    found = {"bytes": 50 * GB}
    monkeypatch.setattr(
        disk_space, "read_disk_space", lambda _: DiskSpace(100 * GB, found["bytes"])
    )
    return found


async def test_a_full_disk_is_logged_once_and_shown_until_space_is_free(
    tmp_path: Path, free: dict[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    watch = DiskSpaceMonitor(tmp_path)
    await watch.check()
    assert watch.warnings == ()
    free["bytes"] = 9 * GB
    with caplog.at_level(logging.WARNING):
        await watch.check()
    [line] = watch.warnings
    assert line.startswith(f"the disk of {tmp_path} is nearly full: 9.0 GB are free")
    assert caplog.messages == [line]
    free["bytes"] = 8 * GB
    await watch.check()
    assert watch.warnings == (line,)
    free["bytes"] = 20 * GB
    await watch.check()
    assert watch.warnings == ()


async def test_a_disk_at_the_edge_of_its_reserve_stays_full_until_it_has_clearly_more(
    tmp_path: Path, free: dict[str, int]
) -> None:
    watch, seen = DiskSpaceMonitor(tmp_path), []
    for left in (1.1, 1.0, 1.1, 0.0, 3.0):
        free["bytes"] = int(left * GB)
        await watch.check()
        seen.append(watch.warnings[0].replace(str(tmp_path), "D").partition(" are free")[0])
    assert seen == [
        "the disk of D is nearly full: 1.1 GB",
        "a disk is full, that of D: 1.0 GB",
        "a disk is full, that of D: 1.0 GB",
        "a disk is full, that of D: 0 MB",
        "the disk of D is nearly full: 3.0 GB",
    ]


async def test_a_disk_warning_lists_only_the_directories_on_this_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "read_disk_space", lambda _: DiskSpace(100 * GB, 2 * GB))
    monkeypatch.setattr(usage_breakdown, "_SMALL", 0)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        for place, name, size in (
            (Path(memory), "images", 8192),
            (Path(memory), "volumes", 16384),
            (tmp_path / "state", "builds", 4096),
        ):
            (place / name / "one").mkdir(parents=True)
            (place / name / "one/file").write_bytes(b"x" * size)
        for name in ("images", "volumes"):
            (tmp_path / "state" / name).symlink_to(Path(memory) / name)
        watch = DiskSpaceMonitor(tmp_path / "state")
        await watch.check()
    main, second = watch.warnings
    assert main.startswith(f"the disk of {tmp_path}/state is nearly full")
    assert "Shoal has there: caches of builds 0 MB; on that node, caches" in main
    assert second.startswith(f"the disk of {tmp_path}/state/images is nearly full")
    assert "Shoal has there: volumes 0 MB, images 0 MB; on that node, volume" in second


async def test_the_warning_follows_the_free_inodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = DiskSpaceMonitor(tmp_path)
    for left in (40_000, 900, 0, 30_000):
        room = DiskSpace(100 * GB, 50 * GB, 1_000_000, left)
        monkeypatch.setattr(disk_space, "read_disk_space", lambda _, room=room: room)
        await watch.check()
        assert f"only {left} more files fit" in watch.warnings[0]


async def test_the_warning_does_not_wait_until_many_files_are_measured(
    tmp_path: Path, free: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, meanwhile = DiskSpaceMonitor(tmp_path), []

    async def slowly(read, *words):
        if read is usage_breakdown.measure:
            await asyncio.sleep(disk_space_monitor.COUNT_S)
            meanwhile.append(watch.warnings)
        return read(*words)

    monkeypatch.setattr(disk_space_monitor, "read_in_thread", slowly)
    free["bytes"] = 9 * GB
    await watch.check()
    await watch.check()
    short = f"the disk of {tmp_path} is nearly full: 9.0 GB are free"
    assert meanwhile == [(short,), watch.warnings]
    assert watch.warnings[0].startswith(f"{short}; ")


@pytest.mark.parametrize("kind", ["xfs", "nfs4", "fuse.sshfs", "autofs"])
async def test_a_disk_with_only_data_of_containers_is_watched_if_it_is_local(
    tmp_path: Path, free: dict[str, int], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    (tmp_path / "db").mkdir()
    (tmp_path / "db/_data").symlink_to("/dev/../dev/shm/db")
    (tmp_path / "db/loop").symlink_to("loop")
    mounts = [
        MountEntry(at, "/", k, frozenset())
        for at, k in (("/", "ext4"), (str(tmp_path), "ext4"), ("/dev/shm", kind))
    ]
    monkeypatch.setattr(local_disks, "read_mounts", lambda: mounts)
    touched = []
    for name in ("stat", "lstat", "statvfs"):
        real = getattr(os, name)
        monkeypatch.setattr(
            os, name, lambda at, real=real, **more: touched.append(str(at)) or real(at, **more)
        )
    paths = [f"{tmp_path}/db/{name}" for name in ("", "loop", "_data", "_data/more")]
    watch = DiskSpaceMonitor(tmp_path, written=lambda: paths)
    free["bytes"] = 0
    await watch.check()
    if kind == "xfs":
        [line] = watch.warnings[1:]
        assert line.startswith("a disk is full, that of /dev/shm: 0 MB are free; containers write")
    else:
        assert len(watch.warnings) == 1
        assert not any(at.startswith("/dev/shm") for at in touched)
    paths.clear()
    await watch.check()
    assert len(watch.warnings) == 1
