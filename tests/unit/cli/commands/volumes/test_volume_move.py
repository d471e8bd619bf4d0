"""Tests the output of `shoal volume move`, and what it asks of the daemon."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli import main as entry
from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse

STEPS: list[Any] = [
    {"ID": "c1", "Step": "stopping service db"},
    {"HasBegun": True},
    {"Step": "copying data to m3", "Total": 2000},
    {"Copied": 1000, "Total": 2000},
    {"Step": "starting service db on m3"},
]
MOVE = ("volume", "move", "data", "m3")
ABOUT_THIS_MOVE = ("DELETE", "/shoal/volumes/data/change", {"id": "c1"})


class Daemon:
    """Answers with `reports`, and raises those that are exceptions."""

    status = 200

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, object]] = []
        self.reports: list[Any] = []
        self.is_gone = False

    def open(self, method: str, path: str, query: object, body: object, **_: object) -> "Daemon":
        self.asked.append((method, path, query))
        return self

    def delete(self, path: str, **query: object) -> Any:
        if self.is_gone:
            raise CliError("no answer")
        self.asked.append(("DELETE", path, query))
        return {"Message": "it was cancelled"}

    def __enter__(self) -> "Daemon":
        return self

    def __exit__(self, *_: object) -> None: ...

    def disable_timeout(self) -> None: ...

    def __iter__(self) -> Iterator[bytes]:
        for report in self.reports:
            if isinstance(report, BaseException):
                raise report
            yield json.dumps(report).encode()

    def answer(self, words: tuple[str, ...], *reports: Any) -> Result:
        self.reports = list(reports)
        return CliRunner().invoke(entry.shoal, words)


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Daemon:
    made = Daemon()
    monkeypatch.setattr(Client, "open", made.open)
    monkeypatch.setattr(Client, "delete", made.delete)
    return made


def test_a_move_shows_its_steps_and_the_copied_size(daemon: Daemon) -> None:
    result = daemon.answer((*MOVE, "--from", "m2"), *STEPS, {"IsDone": True})
    assert result.exit_code == 0, result.output
    query = {"to": "m3", "from": "m2", "background": True}
    assert daemon.asked == [("POST", "/shoal/volumes/data/move", query)]
    assert result.stdout.splitlines() == [
        "stopping service db",
        "copying data to m3",
        "copying data to m3: 1kB of 2kB",
        "starting service db on m3",
        "The move of data is complete.",
    ]


@pytest.mark.parametrize("group", ["backup", "volume"])
def test_only_a_restore_that_has_worked_says_so(
    daemon: Daemon, group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Client, "call", lambda *_, **__: [])  # no home is silent
    words = (group, "restore", "db")
    done = daemon.answer(words, *STEPS, {"IsDone": True})
    assert done.stdout.endswith("The restore of db is complete.\n")
    assert "complete" not in daemon.answer(words, *STEPS, {"Error": "the disk is full"}).output
    assert "complete" not in daemon.answer((*words, "--detach"), *STEPS).output


def test_a_failure_that_the_user_has_seen_is_acknowledged(daemon: Daemon) -> None:
    result = daemon.answer(MOVE, *STEPS, {"Error": "the disk is full"})
    assert (result.exit_code, daemon.asked[-1]) == (1, ABOUT_THIS_MOVE)
    assert "the disk is full" in f"{result.output}{result.exception}"


@pytest.mark.parametrize("end", [(), (MalformedResponse("connection closed"),)])
def test_a_lost_connection_cancels_nothing(daemon: Daemon, monkeypatch, end) -> None:
    monkeypatch.setattr("cli.client.retry.SILENCE_S", 0)
    result = daemon.answer(MOVE, *STEPS, *end)
    assert (result.exception.exit_code, len(daemon.asked)) == (3, 1)
    assert "shoal volume wait data" in f"{result.output}{result.exception}"


def test_ctrl_c_cancels_a_move_or_says_that_it_goes_on(daemon: Daemon) -> None:
    result = daemon.answer(MOVE, *STEPS, KeyboardInterrupt())
    assert (result.exit_code != 0, daemon.asked[-1]) == (True, ABOUT_THIS_MOVE)
    assert "it was cancelled" in result.stderr
    daemon.is_gone = True
    assert "shoal volume cancel data" in daemon.answer(MOVE, *STEPS, KeyboardInterrupt()).stderr


def test_ctrl_c_only_ends_the_wait_for_a_move(daemon: Daemon) -> None:
    daemon.answer(("volume", "wait", "data"), *STEPS, KeyboardInterrupt())
    assert daemon.asked == [("GET", "/shoal/volumes/data/change", {})]


def test_detach_returns_only_if_the_daemon_goes_on_alone(daemon: Daemon) -> None:
    result = daemon.answer((*MOVE, "--detach"), *STEPS)
    assert (result.exit_code, result.stdout.split(": ")[-1]) == (0, "shoal volume wait data\n")
    ended = daemon.answer((*MOVE, "--detach"), *STEPS[2:], {"IsDone": True})
    assert ended.stdout.endswith("The move of data is complete.\n")


def test_ctrl_c_before_the_first_report_does_not_promise_a_stop(daemon: Daemon) -> None:
    assert "shoal volume cancel data" in daemon.answer(MOVE, KeyboardInterrupt()).stderr
