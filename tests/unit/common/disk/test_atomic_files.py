"""Checks that files are written completely, or not at all."""

import errno
import os
import stat
from pathlib import Path

import pytest

from common.disk import atomic_files


@pytest.mark.parametrize("sync", [True, False])
@pytest.mark.parametrize("concurrent", [True, False])
def test_replacing_a_file_leaves_no_temporary_file(
    tmp_path: Path, sync: bool, concurrent: bool
) -> None:
    path = tmp_path / "f"
    atomic_files.replace(path, b"1", sync=sync, concurrent=concurrent)
    atomic_files.replace(path, b"2", sync=sync, concurrent=concurrent)
    assert path.read_bytes() == b"2"
    assert os.listdir(tmp_path) == ["f"]


def test_a_temporary_file_left_by_a_crash_is_replaced(tmp_path: Path) -> None:
    (tmp_path / ".f.new").write_bytes(b"half of it")
    atomic_files.replace(tmp_path / "f", b"1", mode=0o600)
    assert (tmp_path / "f").read_bytes() == b"1"
    assert stat.S_IMODE((tmp_path / "f").stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["f"]


def test_a_full_disk_keeps_the_old_file_and_no_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, room = os.write, [3, 0]

    def until_full(handle: int, data: memoryview) -> int:
        if not (left := room.pop(0)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(handle, data[:left])

    path = tmp_path / "f"
    path.write_bytes(b"old")
    with monkeypatch.context() as patch:
        patch.setattr("os.write", until_full)
        with pytest.raises(OSError, match="No space"):
            atomic_files.replace(path, b"longer")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["f"]


def test_a_partial_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write
    monkeypatch.setattr("os.write", lambda handle, data: write(handle, data[:2]))
    atomic_files.replace(tmp_path / "f", b"12345")
    assert (tmp_path / "f").read_bytes() == b"12345"


@pytest.mark.parametrize("sync", [True, False])
def test_with_sync_the_content_is_on_disk_before_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: bool
) -> None:
    path, seen = tmp_path / "f", list[tuple[bool, bool]]()
    monkeypatch.setattr(
        "os.fsync",
        lambda handle: seen.append((stat.S_ISDIR(os.fstat(handle).st_mode), path.exists())),
    )
    atomic_files.replace(path, b"1", sync=sync)
    assert seen == ([(False, False), (True, True)] if sync else [])
