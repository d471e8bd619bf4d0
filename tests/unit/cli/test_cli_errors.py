"""Tests the errors of the command `shoal`: one line and an exit code, without a traceback."""

from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError, HttpError
from cli.flags import types
from cli.main import shoal
from cli.output.command import for_each
from cli.output.progress.service_progress import Progress, UpdateFailed, Watch, wait_converged
from cli.output.progress.setbacks import TasksFailed


@pytest.fixture(autouse=True)
def no_stability_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not wait to see whether tasks continue to run."""
    monkeypatch.setattr("cli.output.progress.service_progress.STABLE_S", 0)


def test_env_file_that_is_not_text_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "env"
    file.write_bytes(b"\xff\xfe\xb0")
    with pytest.raises(click.BadParameter, match="is not text; write NAME=VALUE"):
        types.environment((), (str(file),), {})


def test_an_option_with_an_unclosed_quote_is_refused() -> None:
    assert types.words("--args", "a 'b c'") == ["a", "b c"]
    with pytest.raises(click.BadParameter, match="no closing quotation"):
        types.words("--args", "'a b")


@pytest.mark.parametrize("port", ["", "x", "0", "65536", "99999"])
def test_a_daemon_address_with_an_invalid_port_is_refused(port: str) -> None:
    with pytest.raises(CliError, match="no port from 1 to 65535"):
        Client(f"tcp://127.0.0.1:{port}").get("/info")


def test_flags_after_the_image_belong_to_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with docker, `service create busybox sh -c …` needs no `--`."""
    sent: list[Any] = []

    def post(self: Client, path: str, body: object = None, **query: object) -> Any:
        sent.append(body)
        return {"ID": "s1"}

    monkeypatch.setattr(Client, "post", post)
    line = ["service", "create", "-d", "--name", "a", "busybox", "sh", "-c", "sleep 5", "-d"]
    result = CliRunner().invoke(shoal, ["-H", "unix:///none", *line])
    assert result.exit_code == 0, result.output
    assert sent[0]["TaskTemplate"]["ContainerSpec"]["Args"] == ["sh", "-c", "sleep 5", "-d"]


def test_after_an_error_the_other_objects_are_still_processed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    done: list[str] = []

    def act(ref: str) -> None:
        if ref.startswith("bad"):
            raise ApiError(404, f"{ref} not found")
        done.append(ref)

    with pytest.raises(CliError, match=r"^bad1 not found\nError: bad2 not found$"):
        for_each(("a", "bad1", "b", "bad2", "a"), act)
    assert done == ["a", "b"]
    assert capsys.readouterr().out == "a\nb\n"


@pytest.mark.parametrize(
    "error", [ConnectionResetError(), TimeoutError("timed out"), HttpError("connection closed")]
)
def test_a_broken_connection_to_the_daemon_is_reported(
    error: Exception, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(**_: object) -> None:
        raise error

    monkeypatch.setattr(entry.shoal, "main", fail)
    with pytest.raises(SystemExit) as ended:
        entry.main()
    assert ended.value.code == 1
    assert "the connection to the daemon ended" in capsys.readouterr().err


def test_error_names_a_file_without_permission(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(**_: object) -> None:
        raise PermissionError(13, "Permission denied", "/root/.docker")

    monkeypatch.setattr(entry.shoal, "main", fail)
    with pytest.raises(SystemExit) as ended:
        entry.main()
    assert ended.value.code == 1
    assert capsys.readouterr().err == "Error: /root/.docker: Permission denied\n"


def test_permission_error_of_the_socket_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands that take over the connection give the same remedy as all others."""

    def refuse(_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("cli.daemon.connection.UnixConnection.connect", refuse)
    client = Client("unix:///none/shoal.sock")
    for send in (lambda: client.get("/info"), client.dial):
        with pytest.raises(
            CliError, match=r"permission denied on unix:///none/shoal\.sock: run as"
        ):
            send()


def test_rebalance_succeeds_after_an_earlier_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    """`service rebalance` may look at the tasks before they begin to move."""
    move = {"Service": "web", "ServiceID": "s1", "Slot": 1, "FromNode": "m1", "ToNode": "m2"}
    task = {"Status": {"State": "running"}, "DesiredState": "running", "NodeID": "n1"}
    answers = {
        "/nodes": [{"ID": "n1", "Status": {"State": "ready"}}],
        "/tasks": [task],
        "/services": [
            {
                "Spec": {"Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}},
                "UpdateStatus": {"State": "rollback_completed", "Message": "rollback completed"},
            }
        ],
    }
    monkeypatch.setattr(Client, "get", lambda self, path, **_: answers[path])
    monkeypatch.setattr(Client, "post", lambda self, path, **_: [move])
    result = CliRunner().invoke(shoal, ["service", "rebalance", "web"])
    assert result.exit_code == 0, result.output


def test_no_move_does_not_prove_an_even_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "post", lambda self, path, **_: [])
    assert "or cannot move" in CliRunner().invoke(shoal, ["service", "rebalance", "web"]).output


class _GlobalServiceCluster:
    """Plays a cluster that creates the tasks of a global service with a delay."""

    def __init__(self) -> None:
        self.asked = 0

    def get(self, path: str, **_: object) -> Any:
        if path == "/nodes":
            return [{"ID": "n1", "Status": {"State": "ready"}}]
        if path != "/tasks":
            return [{"Spec": {"Mode": {"Global": {}}, "TaskTemplate": {}}}]
        self.asked += 1
        state, desired = ("starting", "ready") if self.asked == 2 else ("running", "running")
        task = {"Status": {"State": state}, "DesiredState": desired, "NodeID": "n1"}
        return [task] if self.asked > 1 else []


def test_wait_for_a_new_global_service_includes_its_first_tasks() -> None:
    client = _GlobalServiceCluster()
    wait_converged(client, "s", quiet=True)  # type: ignore[arg-type]
    assert client.asked == 3


def test_a_global_service_has_converged_if_all_nodes_run_a_task() -> None:
    """The managers say how many tasks they want.

    Just after a change of the spec, nothing else shows that tasks are missing.
    """
    spec = {"Mode": {"Global": {}}, "TaskTemplate": {}}
    service = {"Spec": spec, "ServiceStatus": {"RunningTasks": 2, "DesiredTasks": 2}}
    task = {"Status": {"State": "running"}, "DesiredState": "running", "NodeID": "n1"}
    nodes = [{"ID": "n1", "Status": {"State": "ready"}}]
    assert Watch().progress(service, [task], nodes) == Progress("1 of 2 tasks running")
    assert Watch().progress(service, [task, task], nodes).over


def test_update_with_force_waits_for_the_run_of_a_scheduled_job() -> None:
    status = {"JobIteration": {"Index": 1}, "NextExecution": "2026-12-24T03:30:00Z"}
    spec = {"Mode": {"ReplicatedJob": {"TotalCompletions": 1}}, "TaskTemplate": {}}
    service = {"Spec": spec, "JobStatus": status}
    assert Watch().progress(service, [], []).over
    assert Watch(forced=True).progress(service, [], []) == Progress("0 of 1 tasks completed")


class _RollbackCluster:
    """Plays a cluster in which a service is rolled back."""

    def __init__(self) -> None:
        self._states = iter([("rollback_started", "because of t1"), ("rollback_completed", "done")])

    def get(self, path: str, **_: object) -> Any:
        if path != "/services":
            return []
        state, message = next(self._states)
        mode = {"Replicated": {"Replicas": 0}}
        status = {"State": state, "Message": message}
        return [{"Spec": {"Mode": mode, "TaskTemplate": {}}, "UpdateStatus": status}]


def test_a_rollback_is_a_failure_unless_the_user_asked_for_a_rollback() -> None:
    wait_converged(_RollbackCluster(), "s", quiet=True, rollback=True)  # type: ignore[arg-type]
    with pytest.raises(UpdateFailed, match="rollback completed: because of t1"):
        wait_converged(_RollbackCluster(), "s", quiet=True)  # type: ignore[arg-type]


class _UnchangingCluster:
    """Plays a cluster in which the tasks of a service never change."""

    def __init__(self, mode: dict[str, Any], condition: str, states: list[tuple[str, str]]) -> None:
        """Set the (state, desired state) of each slot's task."""
        self._service = {
            "Spec": {"Mode": mode, "TaskTemplate": {"RestartPolicy": {"Condition": condition}}},
            "JobStatus": {"JobIteration": {"Index": 2}},
        }
        self._tasks = [
            {
                "CreatedAt": "2026-01-01T00:00:00Z",
                "Slot": slot,
                "Status": {"State": state, "Timestamp": "x", "Err": f"task: {state}"},
                "DesiredState": desired,
                "NodeID": "n1",
                "JobIteration": {"Index": 2},
            }
            for slot, (state, desired) in enumerate(states, 1)
        ]
        if "Replicated" not in mode:
            earlier = {"JobIteration": {"Index": 1}, "Status": {}, "DesiredState": "remove"}
            self._tasks.append(earlier)

    def get(self, path: str, **_: object) -> Any:
        if path == "/nodes":
            return [{"ID": "n1", "Status": {"State": "ready"}}]
        return self._tasks if path == "/tasks" else [self._service]


_JOB = {"ReplicatedJob": {"TotalCompletions": 2, "MaxConcurrent": 1}}
_COMPLETED = ("complete", "complete")


@pytest.mark.parametrize(
    ("mode", "states"),
    [
        (_JOB, [_COMPLETED, _COMPLETED]),
        ({"GlobalJob": {}}, [_COMPLETED]),
        ({"Replicated": {"Replicas": 2}}, [("running", "running"), ("complete", "shutdown")]),
    ],
    ids=["replicated job", "global job", "tasks that need not run again"],
)
def test_wait_ends_when_all_tasks_have_completed(
    mode: dict[str, Any], states: list[tuple[str, str]]
) -> None:
    wait_converged(_UnchangingCluster(mode, "none", states), "s", quiet=True)  # type: ignore[arg-type]


@pytest.mark.parametrize("mode", [_JOB, {"Replicated": {"Replicas": 2}}])
def test_wait_fails_if_a_failed_task_will_not_be_restarted(mode: dict[str, Any]) -> None:
    done = _COMPLETED if mode is _JOB else ("complete", "shutdown")
    client = _UnchangingCluster(mode, "none", [done, ("failed", "shutdown")])
    with pytest.raises(TasksFailed, match="1 task failed and will not be restarted: task: failed"):
        wait_converged(client, "s", quiet=True)  # type: ignore[arg-type]


@pytest.mark.parametrize(("words", "code"), [("-q", 0), ("--replicas 5", 2), ("--image a:1", 2)])
def test_a_rollback_refuses_changes_that_it_would_drop(
    monkeypatch: pytest.MonkeyPatch, words: str, code: int
) -> None:
    found = {"ID": "1", "Spec": {}, "Version": {"Index": 1}}
    monkeypatch.setattr(Client, "call", lambda *_, **__: found)
    line = f"-H unix:///none service update -d --rollback {words} web"
    assert CliRunner().invoke(shoal, line).exit_code == code


@pytest.mark.parametrize("line", ["ps", "inspect c", "container inspect c"])
@pytest.mark.parametrize("flags", [(), ("--size",)])
def test_measuring_sizes_has_no_time_limit(monkeypatch, line, flags) -> None:
    asked = []
    monkeypatch.setattr(Client, "call", lambda *_, patient=False, **__: asked.append(patient) or [])
    CliRunner().invoke(shoal, ["-H", "unix:///none", *line.split(), *flags])
    assert asked == [bool(flags)]
