"""Tests which restored paths are plain files."""

import os

import pytest

from worker.backups.stop_reasons import file_reason, mount_reason
from worker.engine.model.container import MountPoint
from worker.volumes.single_path_restore import SQLITE_HEADER


@pytest.fixture
def reason(tmp_path):
    for side in ("live", "new"):
        (tmp_path / side / "a/b").mkdir(parents=True)
        (tmp_path / side / "a/b/photo").write_text(side)
    return lambda path: file_reason(tmp_path / "live", tmp_path / "new", path, [os.getpid()])


@pytest.mark.parametrize("side", ["live", "new"])
def test_a_database_counts_on_either_side_but_not_beside_the_path(tmp_path, reason, side):
    (tmp_path / side / "a/b/rows").write_bytes(SQLITE_HEADER)
    (tmp_path / side / "link").symlink_to("a")
    assert reason("a") == reason("a/b/rows") == "a/b/rows is an SQLite database"
    assert reason("a/b/photo") == reason("link") == ""
    assert bool(reason("a/b/rows-wal")) is (side == "live")


@pytest.mark.parametrize(("mode", "wanted"), [("r", ""), ("a", "a/b/photo is open for writing")])
def test_only_a_writer_counts_also_after_its_file_is_deleted(tmp_path, reason, mode, wanted):
    photo = tmp_path / "live/a/b/photo"
    with photo.open(mode):
        assert reason("a") == wanted
        photo.unlink()
        assert reason("a/b/photo") == wanted


def test_a_process_would_stay_in_the_replaced_directory(tmp_path, reason, monkeypatch):
    monkeypatch.chdir(tmp_path / "live/a/b")
    assert "a/b is the working directory" in reason("a")
    assert reason("a/b/photo") == ""


@pytest.mark.parametrize(
    ("path", "point"), [("a", "/app"), ("a/b", "/app"), ("a/b/c", "/app/c/d"), ("a/b/e", "")]
)
def test_a_mount_would_stay_with_the_replaced_files(path, point):
    mounts = [
        MountPoint(type="volume", name="files", subpath="a/b", destination="/app"),
        MountPoint(type="tmpfs", destination="/app/c/d"),
    ]
    assert mount_reason(mounts, "files", path) == (point and f"{point} is a mount point")
