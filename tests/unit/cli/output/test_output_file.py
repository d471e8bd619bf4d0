"""Tests how commands write files such as backups and exported images."""

import contextlib
import io
import os
import stat
import threading
from pathlib import Path
from typing import Any

import pytest

from cli.client.errors import CliError
from cli.output.output_file import open_atomic, write_archive


def test_the_old_file_stays_until_the_new_one_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    path.write_bytes(b"old")
    with contextlib.suppress(RuntimeError), open_atomic(str(path)) as file:
        file.write(b"half")
        raise RuntimeError
    assert path.read_bytes() == b"old"
    with open_atomic(str(path), private=True) as file:
        file.write(b"new")
    assert path.read_bytes() == b"new"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["backup"]


def test_devices_and_pipes_are_not_replaced(tmp_path: Path) -> None:
    """As root, `--output /dev/null` must not turn the device into a file."""
    path, found = tmp_path / "pipe", []
    os.mkfifo(path)
    reader = threading.Thread(target=lambda: found.append(path.read_bytes()), daemon=True)
    reader.start()
    with open_atomic(str(path)) as file:
        file.write(b"data")
    reader.join(10)
    assert found == [b"data"]
    assert path.is_fifo()


@pytest.mark.parametrize(("name", "why"), [("", "it is a directory"), ("no/file", "No such file")])
def test_error_names_a_file_that_cannot_be_written(tmp_path: Path, name: str, why: str) -> None:
    path = str(tmp_path / name)
    with pytest.raises(CliError, match=f"cannot write {path}: {why}"), open_atomic(path):
        pass
    assert os.listdir(tmp_path) == []


def test_the_current_directory_is_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CliError, match=r"cannot write \.: it is a directory"), open_atomic("."):
        pass


def test_a_link_to_redirected_standard_output_is_not_replaced(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """As in `--output /dev/stdout > FILE`."""
    (link := tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    with open_atomic(str(link)) as file:
        file.write(b"data")
    assert (link.is_symlink(), capfd.readouterr().out) == (True, "data")


def test_only_the_user_can_read_an_exported_archive(tmp_path: Path) -> None:
    response: Any = io.BytesIO(b"keys")
    write_archive(response, str(tmp_path / "db.tar"))
    assert stat.S_IMODE((tmp_path / "db.tar").stat().st_mode) == 0o600
