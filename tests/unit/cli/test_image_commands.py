"""Tests the requests of commands for images, and of others that work on many files."""

import pytest

from cli.commands.images.image import fetch
from cli.daemon.client import Client
from cli.daemon.errors import CliError
from tests.unit.cli.fake_daemon import invoke


@pytest.mark.parametrize("words", ["pull web:", "pull web@", "push web:", "tag new web:"])
def test_an_empty_tag_means_neither_latest_nor_all_tags(words: str) -> None:
    assert "invalid reference format" in str(invoke(*words.split()).exception)


@pytest.mark.parametrize("words", ["image load -q", "image import -", "volume rm v", "rm -v c"])
def test_work_on_many_files_has_no_time_limit(words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = []

    def connection(_: Client, timeout_s: float | None) -> None:
        limits.append(timeout_s)
        raise CliError("no daemon")

    monkeypatch.setattr(Client, "check_shoal", lambda _: None)
    monkeypatch.setattr(Client, "connection", connection)
    invoke(*words.split(), typed="archive")
    assert limits == [None]


def test_a_message_replaces_the_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [{"status": "Downloading", "progressDetail": {"current": 1}}, {"status": "Done"}]
    monkeypatch.setattr(Client, "objects", lambda *_, **__: iter(steps))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    fetch(Client("unix:///none"), "web")
    assert capsys.readouterr().out.rpartition("\r\033[K")[2] == "Done\n"
