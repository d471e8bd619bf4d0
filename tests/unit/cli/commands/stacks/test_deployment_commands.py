"""Tests how the commands report the outcome that the leader has stored."""

import io
import itertools
import json
import signal
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, NoResponse
from cli.main import shoal
from cli.waiting.stack_progress import ProgressDisplay, ProgressLine
from manager.orchestrator.tight_updates import STOPS_FIRST

PATH = "/shoal/stacks/s/deployments"
IMAGE = "Image: s_web@sha256:aaaaaaaaaaaa → s_web@sha256:bbbbbbbbbbbb"
PART = {"Kind": "service", "Action": "update", "Name": "s_web", "Changed": [IMAGE]}
CREATED = PART | {"Action": "create", "Changed": []}


def deployment(state, number=4, **more):
    is_ready = state == "succeeded"
    web = {"Name": "s_web", "Status": "converged" if is_ready else "waits for s_migrate"}
    web |= {"IsReady": is_ready, "IsHeld": not is_ready, "IsChanged": True, "Before": 3}
    found = {"Number": number, "State": state, "Error": "", "FailedTask": "", "Notes": []}
    found |= {"RollbackTo": 0, "RolledBackBy": 0, "Services": [web | {"IsOneTime": False}]}
    return found | more


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Return a function that deploys, and gets `answers` to its POST and then to its GETs.

    A list is a stream. A single deployment is the answer of release 0.5.0, which does not stream.
    """
    (tmp_path / "compose.yaml").write_text("name: s\nservices: {web: {image: web}}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cli.client.retry.PAUSE_S", 0)
    clock = SimpleNamespace(monotonic=itertools.count().__next__)
    monkeypatch.setattr("cli.waiting.deployment.time", clock)

    def run(*answers, earlier="succeeded", flags=(), objects=None, parts=(PART,), history=None):
        left, posted = list(answers), []

        def call(_, method, path, body=None, query=None, **__):
            if (method, path) == ("GET", PATH):
                kept = {"TakesProjectFiles": True, "Deployments": [deployment(earlier, 3)]}
                return kept | (history or {})
            if not path.startswith(PATH):
                return (objects or {}).get(path, [])
            if query and query.get("dryRun"):
                return {}
            posted.append(body)
            return {"Deployment": next_answer(), "Parts": list(parts)}

        def open_stream(*_, **__):
            answer = next_answer()
            if isinstance(answer, list):
                return io.BytesIO("".join(f"{json.dumps(line)}\n" for line in answer).encode())
            return io.BytesIO(answer if isinstance(answer, bytes) else json.dumps(answer).encode())

        def next_answer():
            if isinstance(answer := left.pop(0), Exception):
                raise answer
            return answer

        monkeypatch.setattr(Client, "call", call)
        monkeypatch.setattr(Client, "open", open_stream)
        words = ["-H", "unix:///none", "stack", "deploy", "--resolve-image", "never"]
        return CliRunner().invoke(shoal, [*words, *flags]), posted

    return run


def test_a_change_of_leader_neither_repeats_nor_fails_a_deployment(deploy):
    away = ApiError(503, "no leader")
    breaks = away, NoResponse("it restarts"), [deployment("running")], b'{"Number": 4, "Sta', []
    said, posted = deploy(away, deployment("running"), *breaks, [deployment("succeeded")])
    assert said.exit_code == 0
    assert said.stdout.splitlines() == [
        "~ update service s_web (Image): converged",
        "Deployment 4 of s runs.",
    ]
    assert posted[0] == posted[1]
    assert posted[0]["After"] == 3


def test_a_single_service_is_not_sent_again_after_a_conflict_that_no_deployment_caused(deploy):
    conflict = ApiError(409, "port 80 is in use")
    said, posted = deploy(conflict, flags=["s", "web"], history={"Release": "0.8.0"})
    assert (said.exception, len(posted)) == (conflict, 1)


@pytest.mark.parametrize(
    ("answers", "text"),
    [
        ([deployment("failed", Error="exit (3)")], "s_web: not deployed, still deployment 3"),
        ([deployment("overtaken", Error="by 5")], "deployment 4 of s was overtaken: by 5"),
        ([ApiError(404, "not found")], "stack s was removed during deployment 4"),
        (
            [deployment("failed", RolledBackBy=5), deployment("succeeded", 5, RollbackTo=3)],
            "The stack runs deployment 3 again",
        ),
        (
            [deployment("failed", RolledBackBy=5), deployment("failed", 5, RollbackTo=3)],
            "Its rollback has not succeeded",
        ),
    ],
)
def test_each_other_outcome_is_an_error(deploy, answers, text):
    said, _ = deploy(deployment("running"), *answers)
    assert isinstance(said.exception, CliError)
    assert text in str(said.exception)


def test_warnings_that_only_the_tasks_have_shown_are_printed_at_the_end(deploy):
    said, _ = deploy(deployment("running"), deployment("succeeded", Warnings=["s_web loses"]))
    assert said.stderr.count("Warning: s_web loses\n") == 1


@pytest.mark.parametrize("earlier", ["succeeded", "failed", "overtaken"])
def test_a_rollback_is_advised_only_if_a_deployment_has_succeeded(deploy, earlier):
    said, _ = deploy(deployment("running"), deployment("failed"), earlier=earlier)
    assert ("shoal stack rollback s" in str(said.exception)) == (earlier == "succeeded")


@pytest.mark.parametrize(("advised", "flags"), [(3, ""), (2, "--to 2 ")])
def test_the_advised_rollback_skips_a_release_that_has_failed_later(deploy, advised, flags):
    history = {"RollbackTo": 3, "AdvisedRollbackTo": advised}
    said, _ = deploy(deployment("running"), deployment("failed"), history=history)
    assert f"To go back, run: shoal stack rollback {flags}s\n" in str(said.exception)


def with_web(state, number=4, **fields):
    made = deployment(state, number)
    return made | {"Services": [made["Services"][0] | {"IsHeld": False} | fields]}


@pytest.mark.parametrize("is_back", [True, False])
def test_no_rollback_is_advised_for_a_service_that_has_gone_back_by_itself(deploy, is_back):
    failed = with_web("failed", Status="whatever", IsRolledBack=is_back)
    error = str(deploy(deployment("running"), [failed])[0].exception)
    assert ("s_web: rolled back to deployment 3" in error) is is_back
    assert ("To go back" in error) is not is_back


def test_no_rollback_is_advised_after_the_automatic_one_has_failed(deploy):
    ends = [deployment("failed", RolledBackBy=5)], [deployment("failed", 5, RollbackTo=3)]
    error = deploy(deployment("running"), *ends)[0].exception
    assert ("To go back" in str(error), error.exit_code) == (False, 1)


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({"Status": "it waits", "HasCause": True}, 1),
        ({"Status": "next run: soon", "HasCause": False}, 0),
        ({"Status": "0 of 1 tasks running: no such image"}, 1),  # from release 0.5.0
        ({"Status": "0 of 1 tasks running"}, 0),
    ],
)
def test_a_pipe_gets_each_cause_once(deploy, fields, count):
    waiting = with_web("running", **fields)
    said, _ = deploy(waiting, [waiting, waiting, deployment("failed")])
    assert said.stdout.count(fields["Status"]) == count


@pytest.mark.parametrize(("seconds", "count"), [(2, 0), (9, 1)])
def test_a_long_wait_for_the_routes_is_named_once(deploy, seconds, count):
    ready = deployment("succeeded", State="running")
    said, _ = deploy(ready, [*[ready] * seconds, deployment("succeeded")], parts=[CREATED])
    assert said.stdout.count("Waiting for the routes") == count


def test_an_open_outcome_at_the_timeout_is_exit_code_1(deploy):
    said, _ = deploy(deployment("running"), [deployment("running")] * 9, flags=["--timeout=5s"])
    assert "not done after 5 s: s_web (waits for s_migrate)" in str(said.exception)
    assert said.exception.exit_code == 1


@pytest.mark.parametrize("before", [[], [deployment("running")]])
def test_a_leader_that_stays_away_is_exit_code_3(deploy, monkeypatch, before):
    monkeypatch.setattr("cli.client.retry.SILENCE_S", -1)
    error = deploy(*before, ApiError(503, "no leader"))[0].exception
    assert (error.exit_code, "shoal stack history" in str(error)) == (3, True)


def test_a_line_that_goes_is_erased_and_earlier_output_stays(capsys, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    display = ProgressDisplay(quiet=False)
    display.show({"web": ProgressLine("waits"), "db": ProgressLine("fails")})
    display.show({"web": ProgressLine("starts")})
    assert capsys.readouterr().out.endswith("web: starts\n\033[J")
    display.show({"web": ProgressLine("converged")})
    assert capsys.readouterr().out.startswith("\033[1A")


def test_a_detached_deployment_that_has_failed_already_is_an_error(deploy):
    said, _ = deploy(NoResponse("lost"), deployment("failed", Error="exit (3)"), flags=["--detach"])
    assert "deployment 4 of s failed: exit (3)" in str(said.exception)


def test_a_release_is_announced_once_when_all_its_services_are_live(deploy):
    [web] = deployment("running")["Services"]
    live = web | {"IsLive": True}
    partly, whole = (deployment("running", Services=[live, one]) for one in (web, live))
    assert " is live" not in deploy(partly, [partly, deployment("failed")])[0].output
    said, _ = deploy(partly, whole, whole, deployment("succeeded"), flags=["--verbose"])
    assert said.output.count(" is live") == 1


def test_a_release_that_succeeds_prints_its_changes_and_its_migration(deploy):
    done = deployment("succeeded")
    job = done["Services"][0] | {"Name": "s_migrate", "Status": "job done", "IsOneTime": True}
    done["Services"].append(job)
    other = PART | {"Name": "s_db", "Keys": ["user"]}
    parts = [PART, other, PART | {"Name": "s_migrate"}]
    waiting = with_web("running", Status="it waits", HasCause=True, IsLive=True)
    assert deploy(waiting, [waiting, done], parts=parts)[0].output.splitlines() == [
        "~ update service s_web (Image): converged",
        "~ update service s_db (user)",
        "~ update service s_migrate (Image): job done",
        "Deployment 4 of s runs.",
    ]
    for more in ({"parts": parts, "flags": ["--verbose"]}, {"parts": [CREATED]}):
        assert "s_web: it waits\n" in deploy(waiting, [waiting, done], **more)[0].output


@pytest.mark.parametrize("parts", [[PART], []])
def test_a_release_that_succeeds_says_that_the_old_task_had_to_stop_first(deploy, parts):
    done = deployment("succeeded")
    done["Services"][0]["Status"] += f" ({STOPS_FIRST})"
    assert STOPS_FIRST in deploy(deployment("running"), [done], parts=parts)[0].stdout


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 1), (signal.SIGTERM, 143), (signal.SIGHUP, 129), (None, 1)]
)
def test_an_interruption_prints_what_was_held_back(deploy, monkeypatch, number, code):
    waiting = with_web("running", Status="it waits", HasCause=True)

    def follow(*_):
        yield waiting
        if number is None:
            raise NoResponse("the connection is lost")
        assert callable(signal.getsignal(number)), "it would end the tests"
        signal.raise_signal(number)

    monkeypatch.setattr("cli.waiting.deployment.follow_leader", follow)
    usual = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
    caught = number or signal.SIGTERM
    before = signal.signal(caught, usual)
    try:
        said, _ = deploy(waiting)
    finally:
        assert signal.signal(caught, before) == usual
    assert said.exit_code == code
    assert said.stdout.splitlines() == ["~ update service s_web (Image)", "s_web: it waits"]


def test_a_slow_release_says_each_minute_what_it_waits_for(deploy):
    waiting = with_web("running", Status="it waits", HasCause=True)
    said, _ = deploy(waiting, [*[waiting] * 130, deployment("succeeded")])
    assert said.output.splitlines()[1:] == [
        "s_web: it waits",
        "Still waiting after 60 s: s_web (it waits)",
        "Still waiting after 120 s: s_web (it waits)",
        "s_web: converged",
        "Deployment 4 of s runs.",
    ]


def test_a_timeout_prints_the_progress_that_was_held_back(deploy):
    waiting = with_web("running", Status="it waits", HasCause=True)
    assert "s_web: it waits\n" in deploy(waiting, [waiting] * 9, flags=["--timeout=5s"])[0].stdout


def test_a_failed_route_shows_the_log_of_the_release_and_not_of_its_rollback(deploy, monkeypatch):
    monkeypatch.setattr("cli.waiting.failure_logs.tail_task_log", lambda *_: ["Fatal"])
    status = {"ContainerStatus": {"ContainerID": "c"}}
    tasks = [
        {"ID": id, "CreatedAt": f"2026-01-01T00:00:{second}Z", "Status": status}
        for id, second in (("old", "01"), ("new", "10"), ("back", "30.5"))
    ]
    failed = deployment("succeeded", State="failed", FinishedAt="2026-01-01T00:00:30Z")
    said, _ = deploy(deployment("running"), failed, objects={"/tasks": tasks})
    assert "Last log lines of task new:\n  Fatal" in str(said.exception)
