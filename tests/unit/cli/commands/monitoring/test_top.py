"""Tests the output of `shoal top`, and that the terminal is restored at its end."""

import contextlib
import os
import pty
import termios
from typing import Any

import pytest

from cli.client.errors import MalformedResponse
from cli.commands.monitoring import top
from cli.output.full_screen import alternate_screen

NODES = [
    {"ID": "n1", "Description": {"Hostname": "m1", "Resources": {"MemoryBytes": 1 << 30}},
     "Status": {"State": "ready"}, "Spec": {"Availability": "active"}},
    {"ID": "n2", "Description": {"Hostname": "m2"}, "Status": {"State": "down"},
     "Spec": {"Availability": "drain"}},
]  # fmt: skip
SERVICES = [
    {
        "ID": "s1",
        "Spec": {
            "Name": "web",
            "Mode": {"Replicated": {"Replicas": 3}},
            "TaskTemplate": {"ContainerSpec": {"Image": "web:2"}},
        },
        "UpdateStatus": {"State": "paused", "Message": "t9 failed"},
        "ServiceStatus": {"RunningTasks": 2, "DesiredTasks": 3},
    }
]


def task(slot: int, state: str, **more: Any) -> dict[str, Any]:
    status = {"State": state, "Timestamp": "2020-01-01T00:00:00Z", **more}
    return {
        "ID": f"t{slot}", "ServiceID": "s1", "Slot": slot, "NodeID": "n1", "Status": status,
        "DesiredState": "running",
    }  # fmt: skip


TASKS = [task(1, "running"), task(2, "running"), task(3, "pending", Err="no room")]
USAGE = {
    "t1": {"CPUs": 0.1, "MemoryBytes": 3 << 20},
    "t2": {"CPUs": 0.9, "MemoryBytes": 1 << 20},
}
FREE = {NODES[0]["ID"]: 300 << 20}


def test_top_shows_nodes_services_and_sorted_tasks() -> None:
    shown = top.render_view(top.ClusterState(NODES, SERVICES, TASKS, USAGE, FREE), "cpu")
    words = [" ".join(line.split()) for line in shown]
    assert words[0] == "1 of 2 nodes ready, 1 service, 2 of 3 tasks running"
    assert "m1 Ready Active 2 100.0% 4MiB 1GiB 300MiB" in words
    assert "m2 Down Drain 0 - - - -" in words
    assert "web 2/3 100.0% 4MiB web:2 paused: t9 failed" in words
    assert [word.split()[0] for word in words[-3:]] == ["web.3", "web.2", "web.1"]
    assert words[-3].endswith("no room")
    by_memory = top.render_view(top.ClusterState(NODES, SERVICES, TASKS, USAGE, FREE), "memory")
    assert [line.split()[0] for line in by_memory[-3:]] == ["web.3", "web.1", "web.2"]


def test_top_counts_swap() -> None:
    usage = USAGE | {"t2": USAGE["t2"] | {"SwapBytes": 149 << 20}}
    shown = top.render_view(top.ClusterState(NODES, SERVICES, TASKS, usage, FREE), "memory")
    assert [line.split()[0] for line in shown[-2:]] == ["web.2", "web.1"]
    assert "150MiB" in shown[-2]


def test_top_counts_the_slots_of_jobs_from_1() -> None:
    """The API counts them from 0, as Docker does."""
    tasks = [{**task(number, "running"), "JobIteration": {"Index": 1}} for number in (0, 1)]
    shown = top.render_view(top.ClusterState(NODES, SERVICES, tasks, {}, {}), "name")
    assert {line.split()[0] for line in shown[-2:]} == {"web.1", "web.2"}


def test_top_restores_the_terminal_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    controller, terminal = pty.openpty()

    def use() -> None:
        with alternate_screen() as shown:
            assert termios.tcgetattr(terminal) != before
            os.write(controller, b"q")
            assert shown.read_key(10) == "q"
            shown.draw(["one", "two"], "keys")
            raise RuntimeError

    with os.fdopen(terminal, "r+b", buffering=0) as raw, os.fdopen(os.dup(terminal), "w") as out:
        monkeypatch.setattr("sys.stdin", raw)
        monkeypatch.setattr("sys.stdout", out)
        before = termios.tcgetattr(terminal)
        with pytest.raises(RuntimeError):
            use()
        assert termios.tcgetattr(terminal) == before
    pieces = []
    with contextlib.suppress(OSError):  # reading fails when the terminal's program has ended
        while piece := os.read(controller, 65536):
            pieces.append(piece)
    os.close(controller)
    written = b"".join(pieces).decode()
    assert written.startswith("\033[?1049h")
    assert written.endswith("\033[?1049l")
    assert "two" in written


def test_top_survives_a_broken_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A daemon that restarts can end in the middle of an answer."""
    states = iter(
        [top.ClusterState(NODES, SERVICES, [], {}, {}), MalformedResponse("connection closed")]
    )
    footers: list[str] = []

    def read(_: object) -> top.ClusterState:
        state = next(states)
        if isinstance(state, Exception):
            raise state
        return state

    class Terminal:
        def draw(self, _: list[str], footer: str) -> None:
            footers.append(footer)

        def read_key(self, _: float) -> str:
            return "q" if len(footers) > 1 else ""

    monkeypatch.setattr(top, "fetch_cluster_state", read)
    top._watch(top.Client("unix:///none"), Terminal(), 0)  # type: ignore[arg-type]
    assert footers[1] == "connection closed"


def test_top_shows_the_tasks_of_jobs_until_they_end() -> None:
    states = enumerate(("running", "pending", "complete", "failed"))
    jobs = [task(slot, state) | {"DesiredState": "complete"} for slot, state in states]

    class Daemon:
        def get(self, path: str, **query: Any) -> Any:
            has_jobs = path == "/tasks" and "complete" in query["filters"]["desired-state"]
            return jobs if has_jobs else {}

    assert top.fetch_cluster_state(Daemon()).tasks == jobs[:2]
