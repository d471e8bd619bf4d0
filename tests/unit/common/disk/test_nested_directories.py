"""Tests functions that must work with the many nested directories that containers can create."""

import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.disk.disk_usage import disk_usage
from common.disk.remove_tree import remove_tree

DEPTH = 1500


@pytest.fixture
def deep(tmp_path: Path) -> Iterator[Path]:
    """Create a directory with `DEPTH` nested directories, and a file of 5 bytes in each of them."""
    top = tmp_path / "top"
    top.mkdir()
    here = os.open(top, os.O_RDONLY)
    for _ in range(DEPTH):
        with open(os.open("file", os.O_WRONLY | os.O_CREAT, dir_fd=here), "w") as file:
            file.write("12345")
        os.mkdir("folder", dir_fd=here)
        below = os.open("folder", os.O_RDONLY, dir_fd=here)
        os.close(here)
        here = below
    os.close(here)
    yield top
    remove_tree(top)  # pytest could not delete the directories


def test_the_files_in_many_nested_directories_are_measured(deep: Path) -> None:
    assert disk_usage(deep) == 5 * DEPTH


def test_many_nested_directories_are_removed(deep: Path) -> None:
    remove_tree(deep)
    assert not deep.exists()


def test_they_are_removed_with_fewer_descriptors_than_levels(deep: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    try:
        remove_tree(deep)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not deep.exists()


def test_measuring_a_directory_closes_its_descriptors(tmp_path: Path) -> None:
    for name in ("a/b/c", "a/d", "e"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "file").write_text("12")
    before = os.listdir("/proc/self/fd")
    assert disk_usage(tmp_path) == 6
    assert os.listdir("/proc/self/fd") == before


def test_files_behind_a_link_to_a_larger_disk_are_measured(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk/file").write_text("12345")
    (tmp_path / "link").symlink_to(tmp_path / "disk")
    assert disk_usage(tmp_path / "link") == 5


def test_a_missing_directory_has_no_size(tmp_path: Path) -> None:
    assert disk_usage(tmp_path / "missing") == 0
    (tmp_path / "file").write_text("12345")
    assert disk_usage(tmp_path / "file") == 0
