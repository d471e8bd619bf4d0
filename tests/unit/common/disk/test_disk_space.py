"""Tests when a disk counts as nearly full, and the warning."""

import errno
import re
import subprocess
from pathlib import Path

import pytest

from common.disk import disk_space, usage_breakdown
from common.disk.disk_space import GIB, DiskSpace
from common.disk.mount_table import MountEntry
from common.disk.usage_breakdown import DiskConsumer

DIRECTORY = Path("/var/lib/shoal")
GB = 10**9


@pytest.mark.parametrize(
    ("room", "low"),
    [
        (DiskSpace(100 * GIB, 11 * GIB), False),
        (DiskSpace(100 * GIB, 9 * GIB), True),
        # on a large disk, a smaller share than a tenth may be free
        (DiskSpace(4000 * GIB, 21 * GIB), False),
        (DiskSpace(4000 * GIB, 19 * GIB), True),
        (DiskSpace(100 * GIB, 50 * GIB, files=1_000_000, free_files=60_000), False),
        (DiskSpace(100 * GIB, 50 * GIB, files=1_000_000, free_files=40_000), True),
        (DiskSpace(0, 0), False),  # a file system that does not report its size
    ],
)
def test_a_disk_with_little_free_space_counts_as_nearly_full(room: DiskSpace, low: bool) -> None:
    assert room.is_low is low


@pytest.mark.parametrize(
    ("room", "full"),
    [
        (DiskSpace(100 * GIB, 0), True),
        (DiskSpace(100 * GIB, GIB - 1), True),
        (DiskSpace(100 * GIB, GIB), False),
        (DiskSpace(2 * GB, GB // 10), False),  # a small disk has a small reserve
        (DiskSpace(100 * GIB, 50 * GIB, files=1000, free_files=0), True),
        (DiskSpace(0, 0), False),
    ],
)
def test_a_disk_is_full_if_only_its_reserve_is_left(room: DiskSpace, full: bool) -> None:
    assert room.is_full is full
    assert disk_space.low_space_warning(DIRECTORY, room, []).startswith("a disk is full") is full


def test_the_disk_warning_names_the_largest_consumer_of_the_largest_kind() -> None:
    found = [
        DiskConsumer("images", 9 * GB),
        DiskConsumer("volumes", 8 * GB, "rows"),
        DiskConsumer("volumes", 4 * GB, "uploads"),
        DiskConsumer("swarm", 10**6),
    ]
    assert disk_space.low_space_warning(DIRECTORY, DiskSpace(30 * GB, 2 * GB), found) == (
        "the disk of /var/lib/shoal is nearly full: 2.0 GB are free; Shoal has there: volumes "
        "12.0 GB, images 9.0 GB; on that node, volume rows takes 8.0 GB: delete data with the "
        "program that uses it, or with `shoal stack run`, or enlarge the disk"
    )


@pytest.mark.parametrize(
    ("found", "end"),
    [
        (
            [DiskConsumer("images", 4096)],
            "2.0 GB are free; other files take 38.0 GB: look with `du",
        ),
        (
            [DiskConsumer("images", GB)],
            "that no container uses; other files take 37.0 GB: look with",
        ),
        (
            [DiskConsumer("swarm", 30 * GB)],
            "Shoal has there: the cluster's log 30.0 GB; look with `du",
        ),
    ],
)
def test_the_disk_warning_says_if_no_command_of_shoal_frees_much(
    found: list[DiskConsumer], end: str
) -> None:
    assert end in disk_space.low_space_warning(DIRECTORY, DiskSpace(40 * GB, 2 * GB), found)


def test_a_runaway_file_is_named_although_the_images_are_larger() -> None:
    found = [DiskConsumer("images", 22 * GB // 10), DiskConsumer("containers", 2 * GB, "web.1")]
    assert usage_breakdown.cleanup_advice(found).startswith("container web.1 has written")


def test_the_advice_for_a_log_frees_its_space_and_nothing_else(tmp_path: Path) -> None:
    state = tmp_path / "my state"
    for name, size in {
        "images/layers/a": 8192,
        "containers/c1/container.log": 6_000_000,
        "containers/c1/container.log.1": 6_000_000,
        "containers/c1/upper/file": 4096,
        "containers/c2/container.log": 100,
    }.items():
        (state / name).parent.mkdir(parents=True, exist_ok=True)
        (state / name).write_bytes(b"x" * size)
    found = usage_breakdown.measure(state, state, {"c1": "chatty"})
    assert usage_breakdown.totals_by_kind(found) == {
        "images": 8192,
        "containers": 4096,
        "logs": 12_000_100,
    }
    advice = usage_breakdown.cleanup_advice(found)
    assert advice.startswith("the log of container chatty takes 12 MB")
    subprocess.run(["sh", "-c", re.findall("`(.*?)`", advice)[0]], check=True)
    found = usage_breakdown.measure(state, state)
    assert usage_breakdown.totals_by_kind(found) == {
        "images": 8192,
        "containers": 4096,
        "logs": 100,
    }
    assert usage_breakdown.cleanup_advice(found) == ""


def test_files_of_another_disk_that_is_mounted_as_a_volume_do_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("rows", "server"):
        (tmp_path / "volumes" / name / "_data").mkdir(parents=True)
        (tmp_path / "volumes" / name / "_data/file").write_bytes(b"12345")
    mount = MountEntry(str(tmp_path.resolve() / "volumes/server/_data"), "/", "nfs4", frozenset())
    monkeypatch.setattr(usage_breakdown, "read_mounts", lambda: [mount])
    found = usage_breakdown.measure(tmp_path, tmp_path)
    assert sorted(one.name for one in found if one.size) == ["rows"]


def test_an_unreadable_directory_does_not_prevent_the_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def usage(directory: Path, holes: bool) -> int:
        if directory.name == "images":
            raise OSError(errno.EUCLEAN, "Structure needs cleaning")
        return GB

    for name in ("images", "builds"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(usage_breakdown, "disk_usage", usage)
    assert usage_breakdown.measure(tmp_path, tmp_path) == [DiskConsumer("builds", GB)]


@pytest.mark.parametrize(
    ("directory", "name"),
    [
        ("volumes/.0.removing/save/pool", "temporary copies of volumes"),
        ("volumes/.m1.incoming/_data", "temporary copies of volumes"),
        ("restic/cache", "the cache of backups"),
    ],
)
def test_files_of_backups_and_moves_are_named_as_such(
    tmp_path: Path, directory: str, name: str
) -> None:
    (tmp_path / directory).mkdir(parents=True)
    (tmp_path / directory / "file").write_bytes(b"x" * 11_000_000)
    found = usage_breakdown.measure(tmp_path, tmp_path)
    assert (
        usage_breakdown.describe_largest(usage_breakdown.totals_by_kind(found)) == f"{name} 11 MB"
    )
    assert usage_breakdown.cleanup_advice(found) == ""
