"""Tests the requests of commands for images, and of others that work on many files."""

import pytest

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.images.image import pull_with_progress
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

    monkeypatch.setattr(Client, "require_shoal_daemon", lambda _: None)
    monkeypatch.setattr(Client, "connection", connection)
    invoke(*words.split(), typed="archive")
    assert limits == [None]


def test_a_message_replaces_the_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [{"status": "Downloading", "progressDetail": {"current": 1}}, {"status": "Done"}]
    monkeypatch.setattr(Client, "stream_json", lambda *_, **__: iter(steps))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    pull_with_progress(Client("unix:///none"), "web")
    assert capsys.readouterr().out.rpartition("\r\033[K")[2] == "Done\n"
