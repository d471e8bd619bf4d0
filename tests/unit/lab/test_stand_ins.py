"""Tests the cache of the stand-in images."""

import shutil
from pathlib import Path

import pytest

from lab import stand_ins

pytestmark = pytest.mark.skipif(shutil.which("busybox") is None, reason="busybox-static is missing")


def test_an_archive_is_built_again_only_if_a_file_has_changed(tmp_path: Path) -> None:
    data, cache = tmp_path / "data", tmp_path / "cache"
    data.write_text("first")
    recipe = stand_ins.Recipe(name="a:1", programs=[], data=[data], written={}, config={})
    first = stand_ins.cached(recipe, cache)
    inode = first.stat().st_ino
    assert stand_ins.cached(recipe, cache).stat().st_ino == inode
    data.write_text("after an upgrade")
    second = stand_ins.cached(recipe, cache)
    assert b"after an upgrade" in second.read_bytes()
    assert list(cache.iterdir()) == [second]
