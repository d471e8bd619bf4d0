"""Tests `swarm backup` and `backup-key`."""

import io
import random
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.main import shoal
from common.state_backups.backup_key import new_backup_key, parse_backup_key
from tests.unit.cli.sample_backup import FILE, KEY


@pytest.fixture(autouse=True)
def daemon(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Play a daemon whose cluster has a backup key. Tests can remove the key."""
    state: dict[str, Any] = {"key": KEY}

    def open(_: Client, method: str, path: str) -> io.BytesIO:
        assert (method, path) == ("GET", "/shoal/swarm/backup")
        if not state["key"]:
            raise ApiError(409, "no backup key yet")
        return io.BytesIO(FILE)

    def post(_: Client, path: str, **query: object) -> dict[str, str]:
        assert path == "/shoal/swarm/backup-key"
        state["key"] = KEY
        return {"BackupKey": KEY, "ID": parse_backup_key(KEY).id}

    monkeypatch.setattr(Client, "open", open)
    monkeypatch.setattr(Client, "post", post)
    monkeypatch.delenv("SHOAL_BACKUP_KEY", raising=False)
    return state


def run(*words: str, given: bytes = b"", **env: str) -> Result:
    arguments = ["-H", "unix:///none", "swarm", *words]
    result = CliRunner().invoke(shoal, arguments, input=given, env=env)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result


def test_a_backup_goes_to_standard_output_or_a_file(tmp_path: Path) -> None:
    assert run("backup").stdout_bytes == FILE
    target = tmp_path / "cluster.backup"
    assert run("backup", "--output", str(target)).stdout_bytes == b""
    assert target.read_bytes() == FILE
    assert target.stat().st_mode & 0o777 == 0o600


def test_an_interrupted_backup_keeps_the_earlier_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Broken(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            if self.tell():
                raise ConnectionResetError
            return super().read(10)

    monkeypatch.setattr(Client, "open", lambda *_: Broken(FILE))
    target = tmp_path / "cluster.backup"
    target.write_bytes(b"before")
    with pytest.raises(ConnectionResetError):
        run("backup", "--output", str(target))
    assert [path.name for path in tmp_path.iterdir()] == [target.name]
    assert target.read_bytes() == b"before"


def test_backup_without_a_terminal_creates_no_backup_key(daemon: dict[str, Any]) -> None:
    daemon["key"] = ""
    with pytest.raises(ApiError, match="no backup key yet"):
        run("backup")
    assert daemon["key"] == ""


def test_backup_check_shows_the_contents_of_the_file(tmp_path: Path) -> None:
    key_file = tmp_path / "key"
    key_file.write_text(f"{KEY}\n")
    out = run("backup", "--check", "-", "--key-file", str(key_file), given=FILE).output
    assert "standard input is complete" in out
    assert "c1" in out
    assert "entry 7 of the Raft log: 1 node, 2 services" in out
    words = ("backup", "--check", "-", "--format", "{{.Index}} {{.StateBytes}}")
    assert run(*words, given=FILE, SHOAL_BACKUP_KEY=KEY).output == "7 5\n"


@pytest.mark.parametrize(
    ("given", "key", "why"),
    [
        (FILE[:-1], KEY, "is not complete"),
        (b"", KEY, "is empty"),
        (b"hello", KEY, "not a backup of Shoal"),
        (FILE, new_backup_key(random.Random(2)), "is sealed with backup key"),
        (FILE, "SWMKEY-1-abc", "the backup key must be"),
        (FILE, "", "the backup key is missing: give --key-file FILE, or set SHOAL_BACKUP_KEY"),
    ],
)
def test_backup_check_says_why_the_file_or_key_is_refused(given: bytes, key: str, why: str) -> None:
    with pytest.raises(CliError, match=why):
        run("backup", "--check", "-", given=given, SHOAL_BACKUP_KEY=key)


def test_backup_key_is_shown_with_advice() -> None:
    assert run("backup-key", "--quiet").output == f"{KEY}\n"
    assert "Keep it in a password manager" in run("backup-key").output
