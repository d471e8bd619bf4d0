"""Tests the memory of a machine that is a container, with the files of both versions of cgroups."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from worker.runtime.cgroups.machine_memory import (
    OpenFiles,
    available_memory,
    free_swap,
    machine_memory,
)

Writer = Callable[[Path, int | None, int], None]
MB = 1 << 20
PHYSICAL = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def version_1(root: Path, limit: int | None, used: int) -> None:
    """Write the files of a cgroup that has 30 MB of caches among the `used` bytes."""
    files = {
        "limit_in_bytes": limit or 9223372036854771712,
        "usage_in_bytes": used,
        "kmem.usage_in_bytes": 10 * MB,
        "stat": f"active_file 0\ntotal_active_file {5 * MB}\ntotal_inactive_file {15 * MB}",
    }
    (root / "memory").mkdir()
    for name, value in files.items():
        (root / f"memory/memory.{name}").write_text(f"{value}\n")


def version_2(root: Path, limit: int | None, used: int) -> None:
    stat = f"active_file {5 * MB}\ninactive_file {15 * MB}\nslab_reclaimable {10 * MB}"
    for name, value in {"max": limit or "max", "current": used, "stat": stat}.items():
        (root / f"memory.{name}").write_text(f"{value}\n")


@pytest.mark.parametrize("write", [version_1, version_2])
class TestTopCgroup:
    def test_its_limit_is_the_size_and_caches_are_available(
        self, tmp_path: Path, write: Writer
    ) -> None:
        write(tmp_path, 64 * MB, 60 * MB)
        assert machine_memory(str(tmp_path)) == 64 * MB
        assert available_memory(str(tmp_path)) == 34 * MB

    def test_nothing_is_available_above_the_limit(self, tmp_path: Path, write: Writer) -> None:
        write(tmp_path, 64 * MB, 100 * MB)
        assert available_memory(str(tmp_path)) == 0

    @pytest.mark.parametrize("limit", [None, 2 * PHYSICAL])
    def test_no_limit_adds_memory(self, tmp_path: Path, write: Writer, limit: int | None) -> None:
        write(tmp_path, limit, 2 * PHYSICAL)
        assert machine_memory(str(tmp_path)) == PHYSICAL
        assert 0 < available_memory(str(tmp_path)) < PHYSICAL


def test_the_top_cgroup_of_a_host_has_no_files_for_limits(tmp_path: Path) -> None:
    assert machine_memory(str(tmp_path)) == PHYSICAL


@pytest.mark.parametrize(("arc", "available"), [(900, 100 + 900 - 64), (10, 100)])
def test_the_cache_of_zfs_is_available_above_its_minimum(
    tmp_path: Path, arc: int, available: int
) -> None:
    (tmp_path / "meminfo").write_text(f"MemAvailable: {100 * 1024} kB\n")
    stats = tmp_path / "spl/kstat/zfs/arcstats"
    stats.parent.mkdir(parents=True)
    rows = f"c_min 4 {64 * MB}\nsize 4 {arc * MB}\ndata_size 4 1\n"
    stats.write_text(f"9 1 0x01 147 39984 1 2\nname type data\n{rows}")
    assert available_memory(str(tmp_path), str(tmp_path)) == available * MB


@pytest.mark.parametrize(
    ("limit", "swappiness", "free"), [(None, 60, MB), (None, 0, 0), (64 * MB, 60, 0)]
)
def test_swap_counts_only_if_tasks_can_use_it(
    tmp_path: Path, limit: int | None, swappiness: int, free: int
) -> None:
    version_2(tmp_path, limit, 0)
    (tmp_path / "meminfo").write_text("SwapTotal: 2048 kB\nSwapFree: 1024 kB\n")
    (tmp_path / "sys/vm").mkdir(parents=True)
    (tmp_path / "sys/vm/swappiness").write_text(f"{swappiness}\n")
    assert free_swap(str(tmp_path), str(tmp_path)) == free


def test_open_files_give_the_present_text_also_of_a_file_that_comes_later(tmp_path: Path) -> None:
    files = OpenFiles()
    file = tmp_path / "arcstats"
    assert files.read(str(file)) == ""
    for text in ("long " * 10_000, "short"):
        file.write_text(text)
        assert files.read(str(file)) == text
    files.close()
