"""Tests the text before each line of a service's log."""

import contextlib
import datetime as dt
import io
import os
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal
from cli.output import service_logs
from cli.output.logs import read_log_frames

TASK = "v9rnajsvcw34lronc0gmnk4m0"
ORIGIN = (
    f"com.docker.swarm.node.id=n1,com.docker.swarm.service.id=s1,com.docker.swarm.task.id={TASK} "
)
NODES = [{"ID": "n1", "Description": {"Hostname": "one"}}]
TOLD = {
    "/tasks": [],  # so the task is newer than the list
    f"/tasks/{TASK}": {"Name": f"web.1.{TASK}", "ServiceID": "s1", "NodeID": "n1"},
    "/nodes": NODES,
}


class Response(io.BytesIO):
    def disable_timeout(self) -> None:
        pass


@pytest.mark.parametrize("tty", [True, False], ids=["terminal", "frames"])
@pytest.mark.parametrize(
    ("flags", "before"),
    [
        ((), "web.1.v9rnajsvcw34@one | "),
        (("--no-trunc",), f"web.1.{TASK}@one | "),
        (("--no-task-ids",), "web.1@one | "),
        (("--no-resolve",), "s1.1.v9rnajsvcw34@n1 | "),
        (("--raw",), ""),
    ],
)
def test_log_lines_begin_with_the_name_of_their_task(
    monkeypatch: pytest.MonkeyPatch, tty: bool, flags: tuple[str, ...], before: str
) -> None:
    lines = [f"{ORIGIN}one\n".encode(), f"{ORIGIN.strip()},A=1 two\n".encode()]
    if not tty:
        lines = [b"\1\0\0\0" + len(line).to_bytes(4, "big") + line for line in lines]
    template = {"ContainerSpec": {"TTY": tty}}
    service = {"ID": "s1", "Spec": {"TaskTemplate": template}}

    def get(self: Client, path: str, **_: object) -> Any:
        return service if path == "/services/web" else TOLD[path]

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "open", lambda *_, **__: Response(b"".join(lines)))
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "service", "logs", *flags, "web"])
    assert run.output == f"{before}one\n{before}two\n"


def frame(text: str, stream: int = 1) -> bytes:
    return bytes((stream, 0, 0, 0)) + len(text.encode()).to_bytes(4, "big") + text.encode()


def line(service: str, second: int, text: str, stream: int = 1, age: int = 0) -> bytes:
    origin = f"com.docker.swarm.node.id=n1,com.docker.swarm.service.id={service}"
    time = f"2024-05-01T10:00:{second:02}.000000000Z"
    return frame(f"{time} {origin},com.docker.swarm.task.id={service}{age} {text}\n", stream)


def without_times(log: bytes) -> bytes:
    return b"".join(
        frame(data.decode().partition(" ")[2], stream)
        for stream, data in read_log_frames(Response(log))
    )


def task(service: str, age: int = 0, state: str = "running") -> dict[str, Any]:
    container = {} if state == "pending" else {"ContainerID": "c"}
    return {
        "ID": f"{service}{age}",
        "Name": f"{service}.1.{service}{age}",
        "ServiceID": service,
        "NodeID": "n1",
        "Slot": 1,
        "CreatedAt": f"2024-05-01T09:00:{59 - age}.000000000Z",
        "Status": {"State": state, "ContainerStatus": container},
    }


@pytest.fixture
def tasks() -> list[dict[str, Any]]:
    return [task("shop_web"), task("shop_worker")]


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch, tasks: list[dict[str, Any]]) -> dict[str, bytes]:
    """Return the logs of a stack with two services."""
    logs = {
        "shop_web": line("shop_web", 1, "web starts") + line("shop_web", 3, "web is up"),
        "shop_worker": line("shop_worker", 2, "no queue", 2) + line("shop_worker", 4, "bye"),
    }

    def get(self: Client, path: str, **_: object) -> Any:
        kind, _, name = path[1:].partition("/")
        if path in ("/nodes", "/tasks"):
            return NODES if path == "/nodes" else tasks
        if path == "/services":
            return [{"ID": each, "Spec": {"Name": each, "TaskTemplate": {}}} for each in logs]
        if name in logs:
            return {"ID": name, "Spec": {"TaskTemplate": {}}}
        if kind == "shoal":
            return {}
        raise ApiError(404, f"no such service: {name}")

    def open_log(self: Client, method: str, path: str, *, query: dict[str, object]) -> Response:
        log = logs[path.split("/")[2]]
        return Response(log if query["timestamps"] else without_times(log))

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "open", open_log)
    return logs


def test_stack_log_is_in_order_of_time(shop: dict[str, bytes]) -> None:
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", "logs", "shop"])
    assert run.output.splitlines()[:-1] == [
        "web.1@one | web starts",
        "worker.1@one | no queue",
        "web.1@one    | web is up",
        "worker.1@one | bye",
    ]
    start = f"{dt.datetime(2024, 5, 1, 10, tzinfo=dt.UTC).astimezone():%Y-%m-%d %H:%M}"
    assert run.stderr == f"worker.1@one | no queue\nNote: these logs begin at {start}\n"


def test_a_pipe_gets_both_streams_of_a_stack(
    shop: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_logs, "exit_on_broken_pipe", lambda: None)
    reader, writer = os.pipe()
    with open(writer, "w") as pipe, contextlib.redirect_stdout(pipe):
        shoal.main(["-H", "unix:///none", "stack", "logs", "shop"], standalone_mode=False)
    with open(reader) as pipe:
        assert "no queue" in pipe.read()


@pytest.mark.parametrize(
    ("states", "shown"),
    [
        ("running shutdown failed shutdown", [""]),
        ("running failed failed", [" (failed)", ""]),
        ("pending shutdown shutdown", [" (shutdown)"]),
        ("starting running shutdown", ["", ""]),
        ("complete complete", [" (complete)"]),
    ],
)
def test_a_tail_leaves_out_earlier_tasks_and_asks_for_none_of_them(
    shop: dict[str, bytes], tasks: list[dict[str, Any]], monkeypatch, states: str, shown: list[str]
) -> None:
    tasks[:] = [task("shop_web", age, state) for age, state in enumerate(states.split())]
    ages = [age for age, state in enumerate(states.split()) if state != "pending"]
    shop["shop_web"] = b"".join(line("shop_web", 9 - age, "x", age=age) for age in ages)
    shop["shop_worker"] = b""
    asked, get = list[str](), Client.get
    monkeypatch.setattr(
        Client, "get", lambda self, path, **_: asked.append(path) or get(self, path)
    )

    def names(*options: str) -> list[str]:
        run = CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", "logs", *options, "shop"])
        return [text.partition("|")[0].rstrip() for text in run.stdout.splitlines()]

    assert names("-n", "2") == [f"web.1@one{state}" for state in shown]
    assert asked[-3:] == ["/services", "/tasks", "/nodes"]
    assert len(names()) == len(names("-n", "2", "--since", "1h")) == len(ages)


def test_service_log_is_in_order_of_time_across_tasks(shop: dict[str, bytes]) -> None:
    seconds = (5, 7, 4, 6)
    shop["shop_web"] = b"".join(line("shop_web", second, f"at {second}") for second in seconds)
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "service", "logs", "--raw", "shop_web"])
    assert run.output.splitlines() == ["at 4", "at 5", "at 6", "at 7"]


def test_stack_logs_can_be_limited_to_some_services(shop: dict[str, bytes]) -> None:
    host = ["-H", "unix:///none"]
    run = CliRunner().invoke(shoal, [*host, "stack", "logs", "--raw", "-t", "shop", "web"])
    assert run.output.splitlines() == [
        "2024-05-01T10:00:01.000000000Z web starts",
        "2024-05-01T10:00:03.000000000Z web is up",
    ]
    run = CliRunner().invoke(shoal, [*host, "stack", "logs", "shop", "wbe"])
    assert str(run.exception) == "stack shop has no service wbe; it has web, worker"


def test_logs_of_several_services_can_be_followed(shop: dict[str, bytes]) -> None:
    command = ["-H", "unix:///none", "service", "logs", "-f", "--raw", "shop_web", "shop_worker"]
    run = CliRunner().invoke(shoal, command)
    assert sorted(run.output.splitlines()) == ["bye", "no queue", "web is up", "web starts"]


def test_an_incomplete_log_does_not_stop_the_other_logs(
    shop: dict[str, bytes],
) -> None:
    shop["shop_web"] = line("shop_web", 1, "web starts") + frame("node one is away", 3)
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", "logs", "--raw", "shop"])
    assert run.output.splitlines() == ["web starts", "no queue", "bye"]
    assert str(run.exception) == "the log of shop_web is not complete: node one is away"


def test_names_are_coloured_on_a_terminal_only(monkeypatch: pytest.MonkeyPatch) -> None:
    assert service_logs._Prefixes().before("web") == "web | "
    monkeypatch.setattr("sys.stdout", SimpleNamespace(isatty=lambda: True))
    prefixes = service_logs._Prefixes()
    first, second = prefixes.before("web"), prefixes.before("worker")
    assert first != second
    assert click.unstyle(first) == "web | "
    assert prefixes.before("web") == click.style("web    | ", fg="cyan")
    monkeypatch.setenv("NO_COLOR", "1")
    assert service_logs._Prefixes().before("web") == "web | "


def test_a_wrong_time_is_refused_before_any_log_is_read(shop: dict[str, bytes]) -> None:
    command = ["service", "logs", "-f", "--since", "yesterday", "shop_web", "shop_worker"]
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", *command])
    assert run.exit_code == 2
    assert "--since" in run.stderr


def test_a_followed_log_that_breaks_off_is_reported_at_once(
    shop: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other logs go on until Ctrl-C, so the error at the end is never printed."""

    def broken(*_: object, **__: object) -> None:
        raise ApiError(503, "node one is away")

    monkeypatch.setattr(Client, "open", broken)
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", "logs", "-f", "shop"])
    assert "Warning: the log of shop_web is not complete: node one is away\n" in run.stderr


def test_a_followed_log_goes_on_after_its_last_line(shop, monkeypatch) -> None:
    def marked(*numbers: int) -> bytes:
        origin = f"{ORIGIN.strip()},shoal.task.name=web.1.{TASK}"
        return b"".join(frame(f"{origin},shoal.mark=7-{n} {n}\n") for n in numbers)

    answers, queries = [marked(1, 2) + frame("new leader", 3), None, marked(2, 3)], []

    def open_log(*_: object, query: dict[str, object]) -> Response:
        queries.append(query)
        if (answer := answers.pop(0)) is None:
            raise ApiError(503, "no leader")
        return Response(answer)

    monkeypatch.setattr(Client, "open", open_log)
    monkeypatch.setattr("cli.client.reconnect.PAUSE_S", 0)
    command = ["-H", "unix:///none", "service", "logs", "-f", "--no-task-ids", "shop_web"]
    run = CliRunner().invoke(shoal, command)
    assert run.stdout.splitlines() == [f"web.1@one | {n}" for n in (1, 2, 3)]
    assert (run.exit_code, queries[-1]["after"]) == (0, [f"{TASK}:7-2"])
