"""Tests which log lines the error of a failed release has."""

import pytest

from cli.waiting.failure_logs import failed_task_excerpts, log_excerpts

REQUESTS = [f'10.0.0.{number} "GET /health HTTP/1.1" 200' for number in range(30)]
FRAMES = [f'  File "middleware/errors.py", line {number}' for number in range(40)]
CAUSE = 'ProgrammingError: column "done" does not exist'
TRACEBACK = ["Traceback (most recent call last):", *FRAMES, CAUSE]


@pytest.fixture
def excerpts(monkeypatch):
    monkeypatch.setattr("cli.waiting.failure_logs.tail_task_log", lambda _, task, __: task["Log"])
    status = {"ContainerStatus": {"ContainerID": "c"}}
    return lambda **logs: log_excerpts(
        None, [{"Name": f"{name}.1.x", "Status": status, "Log": log} for name, log in logs.items()]
    )


@pytest.mark.parametrize(
    "log",
    [
        pytest.param([*REQUESTS, *TRACEBACK], id="at the end"),
        pytest.param([*TRACEBACK, *REQUESTS], id="before other requests"),
        pytest.param([*REQUESTS, CAUSE, *["    at handleError (a.js)"] * 40], id="above its stack"),
        pytest.param(
            [*TRACEBACK, *FRAMES, "[ERROR] Worker failed to boot"], id="with a supervisor"
        ),
    ],
)
def test_the_cause_is_shown_without_the_logs_of_healthy_services(excerpts, log):
    lines = excerpts(admin=REQUESTS, api=log, nginx=["GET /error.html 500"])
    assert lines[0] == "Last log lines of task api.1.x:"
    assert f"  {CAUSE}" in lines
    assert lines[-1] == "For the whole log, run: shoal service logs api"
    assert len(lines) <= 17


def test_two_logs_with_errors_share_the_screen(excerpts):
    lines = excerpts(api=TRACEBACK, nginx=["[error] PHP Fatal error: " + "x" * 250] * 40)
    assert "Last log lines of task nginx.1.x:" in lines
    assert sum(len(line) // 100 + 1 for line in lines) <= 18


@pytest.mark.usefixtures("excerpts")
@pytest.mark.parametrize(
    ("state", "log", "has_front"),
    [("shutdown", REQUESTS, True), ("shutdown", TRACEBACK, False), ("failed", REQUESTS, False)],
)
def test_a_front_is_asked_only_if_nothing_else_explains_the_failure(state, log, has_front):
    status = {"State": state, "ContainerStatus": {"ContainerID": "c"}}
    front = {"ID": "nginx", "Status": status, "Log": ["PHP Fatal error"]}
    lines = failed_task_excerpts(None, {"ID": "php", "Status": status, "Log": log}, [front])
    assert lines[0] == "Last log lines of task php:"
    assert ("  PHP Fatal error" in lines) == has_front


def test_without_any_error_the_first_log_is_shown(excerpts):
    lines = excerpts(silent=[], api=["no such table"], worker=REQUESTS)
    assert lines == ["Last log lines of task api.1.x:", "  no such table"]
