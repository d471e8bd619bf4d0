"""Tests which files in a container's writable layer count as data."""

import contextlib
import os
import sqlite3
from unittest.mock import Mock

import pytest

from worker.backups import writable_layer_data
from worker.backups.missing_data_check import describe_missing_layer_data
from worker.backups.writable_layer_data import find_data_paths
from worker.engine.model.container import MountPoint


def test_databases_and_uploads_count_but_no_scratch_files_or_links(tmp_path):
    layer = tmp_path / "layer"
    for name in ("app/db", "tmp/db", "root/.cache/db", "../host/db"):
        (layer / name).parent.mkdir(parents=True)
        with contextlib.closing(sqlite3.connect(layer / name)) as database:
            database.execute("create table t(x)")
    for name in ("srv/uploads/2026/a.png", "app/data/__pycache__/a.pyc", "etc/app.conf"):
        (layer / name).parent.mkdir(parents=True)
        (layer / name).write_text("1")
    os.mkfifo(layer / "app/data/pipe")
    (layer / "app/data/link").symlink_to(tmp_path / "host/db")
    (layer / "media").symlink_to(tmp_path / "host")
    assert find_data_paths(layer) == {"/app/db": True, "/srv/uploads": False}
    assert find_data_paths(tmp_path / "removed") == {}


def test_the_search_ends_after_many_files(tmp_path, monkeypatch):
    monkeypatch.setattr(writable_layer_data, "ENTRIES_MAX", 3)
    (tmp_path / "uploads").mkdir()
    for name in ("1", "2", "3", "uploads/a.png"):
        (tmp_path / name).write_text("1")
    assert find_data_paths(tmp_path) == {}


@pytest.mark.parametrize(
    ("is_database", "size", "fails"), [(True, 9, True), (False, 0, True), (False, 9, False)]
)
def test_a_directory_fails_a_check_only_beside_empty_volumes(is_database, size, fails):
    record = Mock(mounts=[MountPoint(type="volume", destination="/v", name="v", source="")])
    assert bool(describe_missing_layer_data(record, {"v": size}, {"/data": is_database})) == fails
