"""Tests how commands wait for the leader's verdict."""

import contextlib
import io
import json

import pytest

from cli.client import retry
from cli.client.errors import ApiError, CliError, NoResponse, OutcomeUnknown
from cli.commands.stacks import stack_deployments
from cli.waiting.service_progress import wait_converged
from cli.waiting.volume_move import VolumeMoveWatcher


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(retry, "PAUSE_S", 0)


class Stream(io.BytesIO):
    status = 200

    def disable_timeout(self):
        pass


class Daemon:
    """Gives one of `answers` to each request for a stream: its objects, or an error."""

    host = "ssh://m1"
    waiting_for_leader = contextlib.nullcontext

    def note(self, line):
        pass

    def fail_over(self):
        pass

    def __init__(self, *answers, shown=None):
        self.answers, self.shown = list(answers), shown or {}

    def open(self, *_, **__):
        if isinstance(answer := self.answers.pop(0), Exception):
            raise answer
        return Stream("".join(json.dumps(one) + "\n" for one in answer).encode())

    def stream_json(self, *_):
        yield from map(json.loads, self.open())

    def get(self, path, **_):
        return self.shown.get(path, [])

    def delete(self, *_, **__):
        pass


def report(verdict):
    service = {"Name": "web", "Verdict": "ready", "Status": "converged"}
    return {"Verdict": verdict, "Reason": "its route", "Services": [service]}


def exit_code(command, *arguments, **named):
    code, text = 0, ""
    try:
        command(*arguments, **named)
    except CliError as error:
        code, text = error.exit_code, str(error)
    assert text.startswith("unverified: ") == (code == 3)
    return code


BREAKS = ApiError(503, "no leader"), NoResponse("it restarts"), []
verdicts = pytest.mark.parametrize(
    ("verdict", "code"), [("ready", 0), ("failed", 1), ("unverified", 3)]
)


@verdicts
def test_only_a_verdict_ends_the_wait(capsys, verdict, code):
    daemon = Daemon([report("waiting")], *BREAKS, [report(verdict)])
    assert exit_code(wait_converged, daemon, "web", quiet=False) == code
    assert (daemon.answers, capsys.readouterr().out) == ([], "" if code else "converged\n")


@pytest.mark.parametrize("away", BREAKS)
def test_a_daemon_that_stays_away_leaves_the_result_unknown(monkeypatch, away):
    monkeypatch.setattr(retry, "SILENCE_S", -1)
    with pytest.raises(CliError, match="result is not known") as raised:
        wait_converged(Daemon(away), "web", quiet=True)
    assert raised.value.exit_code == 3


@verdicts
def test_a_move_is_followed_under_the_next_leader(capsys, verdict, code):
    first, lost = {"ID": "1", "Step": "stopping"}, {"Error": "new leader", "Verdict": "waiting"}
    last = {"Error": "done, but", "Verdict": verdict} if code else {"IsDone": True}
    daemon = Daemon([first, lost], *BREAKS, [first, {"Step": "starting"}, last])
    assert exit_code(VolumeMoveWatcher(daemon, "data").wait) == code
    end = "" if code else "The move or restore of data is complete.\n"
    assert capsys.readouterr().out == f"stopping\nstarting\n{end}"


def test_the_success_of_another_move_does_not_count():
    daemon = Daemon([{"ID": "2"}], [{"ID": "1"}, {"IsDone": True}])
    with pytest.raises(OutcomeUnknown):
        VolumeMoveWatcher(daemon, "data").wait()


@verdicts
def test_a_deployment_that_changes_nothing_asks_again(verdict, code):
    daemon = Daemon([report(verdict)], shown={"/shoal/routes": [{"ServiceID": "web"}]})
    started = {"Deployment": {"State": "succeeded", "Number": 1, "Services": []}, "Parts": []}
    how = stack_deployments.WaitOptions(False, 0, quiet=True, verbose=False, as_json=False)
    assert exit_code(stack_deployments.follow_deployment, daemon, "shop", started, how) == code


def test_an_unverified_deployment_is_not_said_to_run(capsys):
    ended = {"State": "succeeded", "Verdict": "unverified", "Error": "no proxy", "RolledBackBy": 0}
    started = {"Deployment": ended | {"Number": 1, "Services": []}, "Parts": []}
    how = stack_deployments.WaitOptions(False, 0, quiet=False, verbose=False, as_json=False)
    assert exit_code(stack_deployments.follow_deployment, Daemon(), "shop", started, how) == 3
    assert "runs" not in capsys.readouterr().out


@pytest.mark.parametrize("status", [404, 409])
def test_a_leader_without_verdicts_leaves_the_result_unknown(status):
    daemon = Daemon(ApiError(status, "install 0.5.0", "unknown_route"))
    with pytest.raises(OutcomeUnknown, match=r"install 0.5.0\nThe cluster has accepted the change"):
        wait_converged(daemon, "web", quiet=True)
