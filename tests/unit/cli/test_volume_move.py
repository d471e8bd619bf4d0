"""Tests the output of `shoal volume move`."""

from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.daemon.client import Client
from cli.daemon.errors import CliError, HttpError
from cli.output.volume_move import show_move

STEPS: list[dict[str, Any]] = [
    {"Step": "stopping service db"},
    {"Step": "copying data to m3", "Total": 2000},
    {"Copied": 1000, "Total": 2000},
    {"Step": "starting service db on m3"},
]


def test_volume_move_shows_its_steps_and_the_copied_size(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[str, object]] = []

    def objects(self: Client, method: str, path: str, **more: Any) -> Iterator[dict[str, Any]]:
        asked.append((path, more["query"]))
        return iter([*STEPS, {"IsDone": True}])

    monkeypatch.setattr(Client, "objects", objects)
    result = CliRunner().invoke(entry.shoal, ["volume", "move", "data", "m3", "--from", "m2"])
    assert result.exit_code == 0, result.output
    assert asked == [("/shoal/volumes/data/move", {"to": "m3", "from": "m2"})]
    assert result.stdout.splitlines() == [
        "stopping service db",
        "copying data to m3",
        "copying data to m3: 1kB of 2kB",
        "starting service db on m3",
    ]


def test_volume_move_fails_with_the_error_of_the_daemon() -> None:
    with pytest.raises(CliError, match="the disk is full"):
        show_move([*STEPS, {"Error": "the disk is full"}])


def test_volume_move_fails_if_the_connection_is_lost() -> None:
    def broken() -> Iterator[dict[str, Any]]:
        yield from STEPS
        raise HttpError("connection closed")

    for steps in (broken(), iter(STEPS)):
        with pytest.raises(CliError, match="the connection to the leader is lost"):
            show_move(steps)


def test_ctrl_c_during_a_volume_move_says_that_the_service_restarts(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def stopped() -> Iterator[dict[str, Any]]:
        yield from STEPS
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        show_move(stopped())
    assert "the service starts again with the old one" in capsys.readouterr().err
