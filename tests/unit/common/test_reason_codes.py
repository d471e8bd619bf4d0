"""Tests reason codes, the decoder for earlier releases, and the check that `make lint` runs."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.client.errors import ApiError
from cli.client.status_reasons import task_reason_code
from common.disk.reserve import DISK_FULL, MANAGER_PAUSED
from common.errors import Invalid, NoLeader, PortTaken, error_reason_code
from common.model.node import HAS_COPY, NodeDescription
from common.model.service import UpdateStatus
from common.model.task import TaskState, TaskStatus
from common.reason_codes import Reason
from manager.queries.lookup import version_conflict
from tests.support import text_matches
from worker.images.registry.repository import pull_denied_error


def read(err: str, code: str = "") -> Reason:
    """Return the reason of a task, on which managers and commands must agree."""
    status = TaskStatus(state=TaskState.FAILED, err=err, reason_code=code)
    assert task_reason_code({"Status": msgspec.to_builtins(status)}) is status.reason
    return status.reason


@given(st.sampled_from([one for one in Reason if one]), st.text())
def test_a_code_counts_whatever_the_text_says(reason, text):
    assert read(f"no suitable node{text}", reason.value) is reason
    assert ApiError(404, f"page not found{text}", reason.value).reason is reason


@pytest.mark.parametrize("code", ["", "of_a_later_release"])
@pytest.mark.parametrize(
    ("err", "reason"),
    [
        ("", Reason.NONE),
        ("task: non-zero exit (137): out of memory", Reason.OUT_OF_MEMORY),
        ("task: unhealthy container: out of memory", Reason.UNHEALTHY),
        ("task: non-zero exit (1): address already in use", Reason.CRASHED),
        ('failed to start container a: exec: "b": permission denied', Reason.BAD_COMMAND),
        ("Bind for 0.0.0.0:80 failed: port is already allocated", Reason.PORT_TAKEN),
        (str(pull_denied_error("shop", "no")), Reason.REGISTRY_DENIED),
        ("manifest for authentication:1 not found: manifest unknown", Reason.IMAGE_MISSING),
        ("bind /srv: Permission denied", Reason.OTHER),
    ],
)
def test_a_task_without_a_known_code_is_decoded(err, code, reason):
    assert read(err, code) is reason


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        ("update in progress", Reason.NONE),
        ("update waits for service a (healthy), service b (completed)", "dependency_incomplete"),
        ("rollback waits for the update of service db", Reason.DEPENDENCY),
        ("update waits for task a.1: no suitable node (volume b does not exist)", "task_unplaced"),
        ("update paused due to task a: waits for service b (completed)", Reason.TASK_FAILED),
        ("rebalancing ended early due to task a", Reason.REBALANCING_FAILED),
    ],
)
def test_an_update_without_a_code_is_decoded(message, reason):
    assert UpdateStatus(message=message).reason == reason


@pytest.mark.parametrize("error", [NoLeader(), version_conflict("node m1", 7)])
def test_an_api_error_without_a_code_is_decoded(error):
    assert ApiError(error.http_status, str(error)).reason is error.reason


def test_the_warnings_of_nodes_are_recognized():
    node = NodeDescription(warnings=(DISK_FULL, MANAGER_PAUSED, HAS_COPY))
    reasons = Reason.DISK_FULL, Reason.MANAGER_PAUSED, Reason.NODE_CLONED
    assert [node.warnings_with_reason(one) for one in reasons] == [[text] for text in node.warnings]


def test_a_wrapped_error_keeps_its_code():
    error = Invalid("cannot start")
    assert error_reason_code(error) is Reason.OTHER
    error.__cause__ = PortTaken("80")
    assert error_reason_code(error) is Reason.PORT_TAKEN


@pytest.mark.parametrize(
    "code",
    [
        '"(completed)" in status.message',
        "task.status.message == port_wait.OVERDUE",
        'task["Status"].get("Err", "").lower().startswith("task: ")',
        "_PATTERN.search(str(error))",
        'said = task.status.err; f"volume {name} " in said',
        "any(one.startswith(FULL) for one in node.warnings)",
        "any(words in status.err for words in WORDS)",
        '": " in service["Status"]',
        'service["Status"] == "rolled back"',
        'any(reason.partition(": ") for reason in problem["Reasons"])',
        'part["Text"].startswith(_LOGS)',
        'status.message.partition(" ")[2]',
        '"waits" in progress.text',
        'match status.message:\n case "started": pass',
    ],
)
def test_lint_finds_a_match_of_a_message(code):
    assert text_matches.find(f"\n{code}") == [2]
    assert text_matches.find(f"# matches text: git's\n{code}") == []


@pytest.mark.parametrize("code", ["status.reason in DEPENDENCIES", "old.err != new.err"])
def test_lint_allows_codes_and_the_search_for_a_change(code):
    assert text_matches.find(code) == []
