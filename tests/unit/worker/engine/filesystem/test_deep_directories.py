"""Tests containers that have created very many directories in each other."""

import io
import os
from pathlib import Path

import pytest

from common.errors import Invalid
from worker.engine.filesystem import changes, tar_writer
from worker.engine.filesystem.tar_writer import MAX_DEPTH
from worker.engine.model.container_store import ContainerStore


def nest(directory: Path, depth: int, name: str = "d") -> None:
    directory.mkdir(parents=True)
    fd = os.open(directory, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir(name, dir_fd=fd)
        inner = os.open(name, os.O_RDONLY, dir_fd=fd)
        os.close(fd)
        fd = inner
    os.close(fd)


def test_a_container_with_very_deep_directories_can_be_removed(tmp_path: Path) -> None:
    nest(tmp_path / "a1/upper", 1100)
    ContainerStore(tmp_path).remove("a1")
    assert list(tmp_path.iterdir()) == []


def test_the_daemon_starts_after_an_interrupted_removal_of_deep_directories(tmp_path: Path) -> None:
    nest(tmp_path / "containers/.a1.removing/upper", 1100)
    assert ContainerStore(tmp_path / "containers").load_all() == []
    assert list((tmp_path / "containers").iterdir()) == []


@pytest.mark.parametrize(("depth", "fits"), [(MAX_DEPTH, True), (MAX_DEPTH + 1, False)])
def test_directories_can_be_exported_up_to_a_certain_depth(
    tmp_path: Path, depth: int, fits: bool
) -> None:
    upper, image = tmp_path / "upper", tmp_path / "image"
    nest(upper, depth)
    image.mkdir()
    root = os.open(upper, os.O_RDONLY)
    try:
        if fits:
            tar_writer.pack_root(root, io.BytesIO())
            assert len(changes.find_changes(upper, (image,), frozenset())) == depth
            return
        with pytest.raises(Invalid, match="directories deep"):
            tar_writer.pack_root(root, io.BytesIO())
        with pytest.raises(Invalid, match="directories deep"):
            changes.find_changes(upper, (image,), frozenset())
    finally:
        os.close(root)


def test_a_commit_refuses_paths_that_are_too_long_for_a_layer(tmp_path: Path) -> None:
    upper, image = tmp_path / "upper", tmp_path / "image"
    nest(upper, 30, "é" * 120)
    image.mkdir()
    found = changes.find_changes(upper, (image,), frozenset())
    assert len(found) == 30
    with pytest.raises(Invalid, match="too long for an image"):
        changes.write_layer(upper, found, io.BytesIO())
