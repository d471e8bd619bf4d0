"""Tests events about processes that the kernel killed because of low memory."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.worker.runtime.test_oomlog import OOM_LINE
from worker.runtime.cgroups import V2
from worker.runtime.reactor import Reactor
from worker.runtime.shim import stdio as relay
from worker.runtime.shim.container import Container, Process
from worker.runtime.shim.oom_events import OomLog
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.supervisor import Supervisor
from worker.runtime.shim.unwritten_output import UnwrittenOutput
from worker.runtime.state_file import Record


class Timers(Reactor):
    """Timers that the test runs. They watch no files."""

    def __init__(self) -> None:
        super().__init__()
        self.due: list[Callable[[], None]] = []

    def watch(self, fd: int, events: int, handler: Callable[[int], None]) -> None:
        return None

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        self.due.append(action)

    def pass_time(self) -> None:
        while self.due:
            self.due.pop(0)()


class FakeMachine:
    """A container with a fake cgroup directory of version 2, and a fake kernel log."""

    def __init__(self, directory: Path) -> None:
        self.group, self.kmsg = directory / "shoal/c1", directory / "kmsg"
        self.group.mkdir(parents=True)
        self.kmsg.touch()
        self.events(0, 0)
        self.timers, self.sent = Timers(), list[dict[str, Any]]()
        self._server = socket.socket()
        link = DaemonConnection(self.timers, self._server, lambda *_: None, lambda: None)
        link.send = self.sent.append  # type: ignore[assignment, method-assign]
        self.shim = Supervisor(self.timers, V2(str(directory)), link)
        self.shim._oom_log.close()
        self.shim._oom_log = OomLog(str(self.kmsg))
        stdio = relay.Relay("c1", self.timers, UnwrittenOutput(f"{directory}/output"), lambda: None)
        self.container = Container("c1", str(directory), stdio)
        self.container.cgroup = "shoal/c1"
        self.container.process = Process(os.getpid(), os.pidfd_open(os.getpid()))
        self.container.record = Record(os.getpid(), 0, "", 1)
        self.container.oom = (os.open(self.group / "memory.events", os.O_RDONLY),)

    def events(self, limit: int, kills: int) -> None:
        (self.group / "memory.events").write_text(f"max {limit}\noom {kills}\noom_kill {kills}\n")

    def kill(self, name: str, pid: int) -> None:
        with self.kmsg.open("a") as file:
            file.write(OOM_LINE.format("shoal/c1", name, pid))
        self.shim._oom_log._read()  # the kernel returns one record for each read

    def report_kills(self) -> list[tuple[object, object]]:
        """Act as if the cgroup's file of events had changed, and return the reported processes."""
        self.shim._on_oom(self.container)
        self.timers.pass_time()
        return self.reported_kills()

    def reported_kills(self) -> list[tuple[object, object]]:
        found = [(e.get("process"), e.get("pid")) for e in self.sent if e["event"] == "oom"]
        self.sent.clear()
        return found

    def end(self, code: int) -> dict[str, Any]:
        """End the container's first process."""
        process = self.container.process
        assert process is not None
        oom = self.shim.oom_kills(self.container) > 0
        self.shim._finish(self.container, process, code, oom)
        return next(event for event in self.sent if event["event"] == "exit")

    def close(self) -> None:
        self.shim._oom_log.close()
        self.timers._epoll.close()
        self._server.close()
        for fd in self.container.oom:
            with contextlib.suppress(OSError):
                os.close(fd)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[FakeMachine]:
    machine = FakeMachine(tmp_path)
    pidfd = machine.container.process.pidfd if machine.container.process else -1
    yield machine
    os.close(pidfd)
    machine.close()


def test_no_oom_event_is_sent_if_no_process_was_killed(machine: FakeMachine) -> None:
    """cgroup v2 also reports when a limit is reached and the kernel only had to free memory."""
    machine.events(limit=50, kills=0)
    assert machine.report_kills() == []


def test_oom_events_name_the_killed_process_if_it_is_known(machine: FakeMachine) -> None:
    machine.events(limit=51, kills=2)
    machine.kill("tail", 7)
    machine.kill("sort", 8)
    assert machine.report_kills() == [("tail", 7), ("sort", 8)]
    machine.events(limit=52, kills=3)
    # the kernel limits its messages, so the log has none for this container
    assert machine.report_kills() == [(None, None)]
    ended = machine.end(137)
    assert (ended["oom"], ended["oom_process"], ended["oom_pid"]) == (True, "sort", 8)
    assert machine.reported_kills() == []


def test_the_oom_event_is_sent_before_the_exit_event(machine: FakeMachine) -> None:
    """If the kill is noticed only at the container's end, only the cgroup's counter shows it."""
    machine.events(limit=1, kills=1)
    ended = machine.end(137)
    assert [event["event"] for event in machine.sent] == ["oom", "exit"]
    assert (ended["oom"], ended["oom_process"]) == (True, "")


def test_an_oom_event_ignores_kills_in_other_containers(machine: FakeMachine) -> None:
    with machine.kmsg.open("a") as file:
        file.write(OOM_LINE.format("shoal/c2", "tail", 7))
    machine.events(limit=1, kills=1)
    assert machine.report_kills() == [(None, None)]


def test_an_oom_event_of_a_removed_cgroup_is_ignored(machine: FakeMachine) -> None:
    """The runtime crun removes the cgroup itself. The kernel then refuses to read its files."""
    os.close(machine.container.oom[0])
    machine.container.oom = (os.open(machine.group, os.O_RDONLY),)  # reading a directory fails, too
    assert machine.report_kills() == []


@pytest.mark.parametrize("has_controller", [True, False])
def test_kills_are_reported_without_a_limit(machine: FakeMachine, has_controller: bool) -> None:
    os.close(machine.container.oom[0])
    machine.container.oom = ()
    if not has_controller:
        (machine.group / "memory.events").unlink()
    machine.shim.watch_oom(machine.container, Mock(cgroup="shoal/c1", resources={}))
    assert bool(machine.container.oom) == has_controller
    if has_controller:
        machine.events(0, 1)
        machine.kill("postgres", 7)
        assert machine.report_kills() == [("postgres", 7)]
