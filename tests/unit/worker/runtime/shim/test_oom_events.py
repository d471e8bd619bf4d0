"""Tests events about processes that the kernel killed because of low memory."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.unit.worker.runtime.fake_machine import OOM_LINE, FakeMachine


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


def test_kills_that_the_kernel_has_not_logged_are_counted(machine: FakeMachine) -> None:
    """The kernel limits the rate of its reports."""
    machine.events(1, 3)
    machine.kill("php", 7)
    assert machine.report_kills() == [("php", 7), (None, None), (None, None)]
    machine.end(137)
    assert machine.reported_kills() == []
