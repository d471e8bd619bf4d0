"""Tests the output of `shoal why`."""

import datetime as dt

import msgspec
import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.commands.monitoring.diagnosis_target import DiagnosisTarget
from cli.commands.monitoring.why import format_event, format_problem, group_problems
from cli.main import shoal
from common.model.remedy import OR, command, to_remedy_parts


def remedy(words):
    return {"Remedy": str(words), "RemedyParts": msgspec.to_builtins(to_remedy_parts(words))}


@pytest.fixture(autouse=True)
def _narrow_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")


def test_a_problem_is_shown_with_its_reason_and_remedy():
    since = (dt.datetime.now(dt.UTC) - dt.timedelta(minutes=12, seconds=30)).isoformat()
    problem = {
        "Severity": "error", "Kind": "service", "Name": "web", "Text": "1 of 3 tasks running",
        "Since": since, "Reasons": ["no suitable node (\x1b[2Jconstraint x on 2 nodes)"],
        "Tried": "", **remedy("label a node so that it fits, or remove the constraint"),
    }  # fmt: skip
    assert format_problem(problem) == [
        "\x1b[31merror\x1b[0m web: 1 of 3 tasks running, for 12 minutes",
        "  why:   no suitable node ( [2Jconstraint x on 2 nodes)",
        "  do:    label a node so that it fits, or remove the",
        "         constraint",
    ]


def test_a_repeated_event_is_shown_with_its_count():
    at = (dt.datetime.now(dt.UTC) - dt.timedelta(seconds=90)).isoformat()
    event = {"At": at, "Text": "a task failed: exit 1", "Count": 7}
    assert format_event(event) == "1 minute ago    a task failed: exit 1 (7 times)"


def test_a_problem_of_many_services_is_shown_once():
    def problem(name, reason):
        return {
            "Severity": "error", "Kind": "service", "Name": name, "Text": "0 of 1 task running",
            "Reasons": [reason], "Tried": "", "Remedy": f"shoal service ps {name}",
        }  # fmt: skip

    alike = [problem(f"s{number}", "no free address") for number in range(300)]
    first, second = group_problems([*alike, problem("db", "no such image")])
    assert " ".join(" ".join(format_problem(first)).split()).endswith("s9, s10 and 289 more")
    assert second["Name"] == "db"


def test_each_alternative_of_a_remedy_has_its_own_line():
    problem = {
        "Severity": "error", "Name": "db", "Text": "waits for m2", "Reasons": [], "Tried": "",
        **remedy("start m2" + OR + "start empty: " + command("volume", "forget", "shop_data")),
    }  # fmt: skip
    assert format_problem(problem)[1:] == [
        "  do:    start m2",
        "  or:    start empty: \x1b[1mshoal volume forget shop_data\x1b[0m",
    ]


DOWN = {"Severity": "error", "Name": "db", "Text": "is down", "Reasons": [], "Tried": ""}


def test_only_built_commands_are_bold_and_stay_whole():
    long = command("service", "update", "--constraint-rm", "node.labels.a == b; or c", "db")
    words = "create x: shoal node demote m2; or y, then: " + long + "; wait"
    assert format_problem(DOWN | remedy(words))[1:] == [
        "  do:    create x: shoal node demote m2; or y, then:",
        f"         \x1b[1m{long!s}\x1b[0m;",
        "         wait",
    ]


def test_the_events_of_a_stack_say_what_they_concern(monkeypatch):
    at = dt.datetime.now(dt.UTC).isoformat()
    events = [{"At": at, "Kind": "stack", "ID": "1", "Name": "shop", "Text": "created"}]
    only = {
        "/shoal/diagnosis/shop": {
            "Stack": "shop",
            "Problems": [],
            "Incidents": [],
            "Events": events,
        }
    }
    monkeypatch.setattr(Client, "get", lambda _, path, **__: only.pop(path))
    said = CliRunner().invoke(shoal, ["-H", "unix:///none", "why", "shop"])
    assert said.stdout.endswith("shop: created\n")


@pytest.mark.parametrize("error", ["exited with code 1", "GET a.test/ got status 500"])
def test_the_reason_of_a_bad_release_is_shown_once_for_each_service(monkeypatch, error):
    at, paused = dt.datetime.now(dt.UTC).isoformat(), f"update paused due to task x: {error}"
    web = DOWN | {"ID": "1", "Kind": "service", "Name": "s_web", "Remedy": ""}
    answers = {
        "/shoal/problems": [
            web | {"Kind": "stack", "Name": "s", "Reasons": [f"s_web: {paused}"]},
            web | {"Reasons": [paused], "TaskErrors": [error]},
            web | {"Text": "1 of 2 tasks running", "Reasons": [f"{error} (1 task)"]},
            web | {"Name": "s_api", "Reasons": [error]},
        ],
        "/shoal/incidents": [web | {"SubjectID": "1", "Start": at, "Text": f"failed: {error}"}],
        "/shoal/history": [
            web | {"At": at, "Text": f"a task failed: {text}"}
            for text in (error, "exited with code 137")
        ],
    }
    # As with a leader of release 0.5.0
    monkeypatch.setattr("cli.commands.monitoring.why.fetch_diagnosis", lambda *_: None)
    monkeypatch.setattr(
        "cli.commands.monitoring.diagnosis_target.find_diagnosis_target",
        lambda *_: DiagnosisTarget(("1",), "s"),
    )
    monkeypatch.setattr(Client, "get", lambda _, path, **__: answers[path])
    said = " ".join(CliRunner().invoke(shoal, ["-H", "unix:///none", "why", "s"]).stdout.split())
    assert (said.count(f"{error} "), said.count("see above")) == (2, 4)
    assert said.startswith(f"error s_web: is down why: {paused}")
    assert said.endswith("exited with code 137")
