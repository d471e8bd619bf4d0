"""Tests that a disk's error neither deletes an incoming copy nor stops the daemon's start."""

import errno
import os
from pathlib import Path

from worker.volumes.directories import VolumeDirectories


def test_an_incoming_copy_is_deleted_only_if_it_surely_has_no_record(tmp_path, monkeypatch):
    copy, stat = tmp_path / ".move.incoming", os.stat
    copy.mkdir()

    def fail(path, **options):
        if Path(path).parent == copy:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        assert VolumeDirectories(tmp_path).load_all(bool) == {}
    assert copy.is_dir()
    VolumeDirectories(tmp_path).load_all(bool)
    assert not copy.exists()
