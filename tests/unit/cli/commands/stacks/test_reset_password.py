"""Checks that `stack reset-password` stops MySQL before its script, and starts it again."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.stacks import stack_run
from tests.unit.cli.fake_daemon import invoke

ADVICE = "To start s_db again: shoal service scale s_db=1"
REFUSAL = ApiError(409, "this would start the server of s_db a second time")


class Reports:
    """The leader's reports on a change. The first one is not yet the verdict."""

    def __init__(self, steps: list[str], verdict: str) -> None:
        self._steps = steps
        self._verdict = verdict

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def __iter__(self) -> Iterator[str]:
        yield self._report("waiting")
        self._steps.append(self._verdict)
        yield self._report(self._verdict)

    def _report(self, verdict: str) -> str:
        service = {"Name": "s_db", "Verdict": verdict, "Status": ""}
        return json.dumps({"Verdict": verdict, "Reason": "it is paused", "Services": [service]})


class Daemon:
    """Has the service `s_db`, and records its steps. A step in `errors` raises that error."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.errors: dict[str, Exception] = {}
        self.verdict = "ready"
        self.exit_code = 0

    def call(self, method: str, path: str, body: Any = None, **_: object) -> Any:
        if method == "POST":
            is_run = path.endswith("/run")
            self._record("create" if is_run else f"scale {body['Mode']['Replicated']['Replicas']}")
            return {"Id": "run"}
        mount = {"Type": "volume", "Source": "s_data", "Target": "/var/lib/mysql"}
        template = {"ContainerSpec": {"Image": "mysql:8.4", "Mounts": [mount]}}
        spec = {"Name": "s_db", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": template}
        service = {"ID": "db", "Version": {"Index": 1}, "Spec": spec}
        return [service] if path == "/services" else service

    def relay(self, *_: object, **__: object) -> dict[str, int]:
        self._record("script")
        return {"ExitCode": self.exit_code}

    def _record(self, step: str) -> None:
        if step in self.errors:
            raise self.errors[step]
        self.steps.append(step)


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Daemon:
    fake = Daemon()
    monkeypatch.setattr(Client, "call", fake.call)
    monkeypatch.setattr(Client, "open", lambda *_, **__: Reports(fake.steps, fake.verdict))
    monkeypatch.setattr(stack_run, "_relay", fake.relay)
    return fake


def reset() -> Any:
    return invoke("stack", "reset-password", "s", "db")


def test_the_script_runs_between_the_stop_and_the_start(daemon: Daemon) -> None:
    assert reset().exit_code == 0
    assert daemon.steps == ["scale 0", "ready", "create", "script", "scale 1", "ready"]


def test_the_database_starts_again_after_a_failed_script(daemon: Daemon) -> None:
    daemon.exit_code = 1
    assert reset().exit_code == 1
    assert daemon.steps == ["scale 0", "ready", "create", "script", "scale 1"]


def test_the_database_starts_again_if_its_stop_has_a_bad_verdict(daemon: Daemon) -> None:
    daemon.verdict = "failed"
    assert reset().exit_code != 0
    assert daemon.steps == ["scale 0", "failed", "scale 1"]


def test_the_database_starts_again_if_the_script_is_refused(daemon: Daemon) -> None:
    daemon.errors["create"] = REFUSAL
    result = reset()
    assert result.exception is REFUSAL
    assert ADVICE not in result.stderr
    assert daemon.steps == ["scale 0", "ready", "scale 1"]


@pytest.mark.parametrize(
    "errors",
    [
        {"script": CliError("the connection is lost")},
        {"create": REFUSAL, "scale 1": ApiError(503, "there is no leader")},
    ],
)
def test_the_user_is_told_if_the_database_stays_stopped(
    daemon: Daemon, errors: dict[str, Exception]
) -> None:
    daemon.errors = errors
    result = reset()
    assert result.exception in errors.values()
    assert ADVICE in result.stderr
    assert "scale 1" not in daemon.steps
