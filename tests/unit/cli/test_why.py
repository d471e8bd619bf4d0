"""Tests the output of `shoal why`."""

import datetime as dt

import pytest

from cli.commands.why import event_line, grouped, lines_of


@pytest.fixture(autouse=True)
def _narrow_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")


def test_a_problem_is_shown_with_its_reason_and_remedy():
    since = (dt.datetime.now(dt.UTC) - dt.timedelta(minutes=12, seconds=30)).isoformat()
    problem = {
        "Severity": "error", "Kind": "service", "Name": "web", "Text": "1 of 3 tasks running",
        "Since": since, "Reasons": ["no suitable node (\x1b[2Jconstraint x on 2 nodes)"],
        "Tried": "", "Remedy": "label a node so that it fits, or remove the constraint",
    }  # fmt: skip
    assert lines_of(problem) == [
        "\x1b[31merror\x1b[0m web: 1 of 3 tasks running, for 12 minutes",
        "  why:   no suitable node ( [2Jconstraint x on 2 nodes)",
        "  do:    label a node so that it fits, or remove the",
        "         constraint",
    ]


def test_a_repeated_event_is_shown_with_its_count():
    at = (dt.datetime.now(dt.UTC) - dt.timedelta(seconds=90)).isoformat()
    event = {"At": at, "Text": "a task failed: exit 1", "Count": 7}
    assert event_line(event) == "1 minute ago    a task failed: exit 1 (7 times)"


def test_a_problem_of_many_services_is_shown_once():
    def problem(name, reason):
        return {
            "Severity": "error", "Kind": "service", "Name": name, "Text": "0 of 1 task running",
            "Reasons": [reason], "Tried": "", "Remedy": f"shoal service ps {name}",
        }  # fmt: skip

    alike = [problem(f"s{number}", "no free address") for number in range(300)]
    first, second = grouped([*alike, problem("db", "no such image")])
    assert " ".join(" ".join(lines_of(first)).split()).endswith("s9, s10 and 289 more")
    assert second["Name"] == "db"


def test_each_alternative_of_a_remedy_has_its_own_line():
    problem = {
        "Severity": "error", "Name": "db", "Text": "waits for m2", "Reasons": [], "Tried": "",
        "Remedy": "start m2; or start empty: shoal volume forget shop_data",
    }  # fmt: skip
    assert lines_of(problem)[1:] == [
        "  do:    start m2",
        "  or:    start empty: shoal volume forget shop_data",
    ]
