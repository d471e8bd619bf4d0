"""Tests how the leader handles the statuses that agents report."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import StatusReport, TaskStatusUpdate
from common.protocol.timeouts import GATHER_S
from manager.dispatcher.status_updates import (
    TEXT_MAX,
    StatusUpdateQueue,
    is_newer_status,
)
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer

S = TaskState


class World:
    """Stores reports of statuses. `stored` has the confirmations that agents would get."""

    def __init__(self) -> None:
        self.store = Store(LoopClock())
        self.proposer = MemoryProposer(self.store)
        self.store.become_leader(self.proposer)
        self.stored: list[tuple[str, str, int]] = []
        self.unsettled: list[str] = []
        self.intake = StatusUpdateQueue(
            self.store, self.node_of, lambda *a: self.stored.append(a), lambda _: self.unsettled
        )

    def node_of(self, task_id: str) -> str:
        task = self.store.view().get(Task, task_id)
        return "" if task is None else task.node_id

    def report(self, number: int, node: str = "a", **states: TaskState) -> list[str]:
        updates = tuple(
            TaskStatusUpdate(task_id=id, status=TaskStatus(state=state))
            for id, state in states.items()
        )
        return self.intake.enqueue(node, "session", StatusReport(number=number, updates=updates))

    def state(self, id: str) -> TaskState:
        task = self.store.view().get(Task, id)
        assert task is not None
        return task.status.state

    async def settle(self) -> None:
        await asyncio.sleep(1)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    for id, node in (("one", "a"), ("two", "a"), ("other", "b")):
        task = build.task(id=id, node=node, state=S.ASSIGNED)
        await world.store.update(lambda tx, task=task: tx.put(task))  # type: ignore[misc]
    running = asyncio.get_running_loop().create_task(world.intake.run())
    yield world
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


async def test_a_status_report_is_confirmed_only_after_the_commit(world: World) -> None:
    world.proposer.hold()
    world.report(1, one=S.RUNNING)
    await world.settle()
    assert world.stored == []
    world.proposer.release()
    await world.settle()
    assert world.stored == [("a", "session", 1)]
    assert world.state("one") is S.RUNNING


async def test_status_reports_that_arrive_during_a_write_are_stored_together(world: World) -> None:
    world.proposer.hold()
    entries = len(world.proposer.entries)
    world.report(1, one=S.ACCEPTED)
    await world.settle()
    world.report(2, one=S.PREPARING)
    world.report(3, one=S.RUNNING, two=S.RUNNING)
    world.proposer.release()
    await world.settle()
    assert len(world.proposer.entries) == entries + 2
    assert world.stored == [("a", "session", 1), ("a", "session", 3)]
    assert (world.state("one"), world.state("two")) == (S.RUNNING, S.RUNNING)


async def test_a_stopped_task_keeps_the_reason_that_a_manager_gave(world: World) -> None:
    """`service ps` shows the reason."""
    status = TaskStatus(state=S.RUNNING, err="no place for it")
    task = build.task(id="one", node="a", state=S.RUNNING, desired=S.SHUTDOWN)
    await world.store.update(lambda tx: tx.put(replace(task, status=status)))
    world.report(1, one=S.SHUTDOWN)
    await world.settle()
    stopped = world.store.view().get(Task, "one")
    assert stopped is not None
    assert (stopped.status.state, stopped.status.err) == (S.SHUTDOWN, "no place for it")


async def test_a_node_cannot_report_tasks_of_other_nodes_or_earlier_states(world: World) -> None:
    assert world.report(1, other=S.RUNNING, one=S.RUNNING) == ["other"]
    await world.settle()
    world.report(2, one=S.PREPARING)
    await world.settle()
    assert (world.state("other"), world.state("one")) == (S.ASSIGNED, S.RUNNING)
    assert world.stored[-1] == ("a", "session", 2)


@pytest.mark.parametrize("state", [S.NEW, S.ASSIGNED, S.REMOVE, S.ORPHANED])
async def test_an_agent_cannot_report_states_that_only_managers_set(
    world: World, state: TaskState
) -> None:
    assert world.report(1, one=state) == ["one"]


async def test_a_status_report_about_a_deleted_task_is_confirmed(world: World) -> None:
    assert world.report(1, gone=S.RUNNING) == []
    await world.settle()
    assert world.stored == [("a", "session", 1)]


async def test_a_long_error_text_from_an_agent_is_shortened(world: World) -> None:
    status = TaskStatus(state=S.FAILED, err="x" * 1_000_000)
    update = TaskStatusUpdate(task_id="one", status=status)
    world.intake.enqueue("a", "session", StatusReport(number=1, updates=(update,)))
    await world.settle()
    task = world.store.view().get(Task, "one")
    assert task is not None
    assert len(task.status.err) == TEXT_MAX


@pytest.mark.parametrize(
    "status",
    [
        pytest.param(TaskStatus(state=S.RUNNING, node_address="10.0.0.1; flush"), id="address"),
        pytest.param(TaskStatus(state=S.RUNNING, timestamp=dt.datetime(2026, 1, 1)), id="time"),  # noqa: DTZ001
        pytest.param(TaskStatus(state=S.RUNNING, boot_id="x" * 8_000_000), id="length"),
    ],
)
async def test_invalid_addresses_times_and_sizes_in_a_status_are_refused(
    world: World, status: TaskStatus
) -> None:
    """All nodes get a task's address, and all clients get its times.

    A log entry that is too long would end the leader's term.
    """
    update = TaskStatusUpdate(task_id="one", status=status)
    report = StatusReport(number=1, updates=(update,))
    assert world.intake.enqueue("a", "session", report) == ["one"]
    world.report(2, two=S.RUNNING)
    await world.settle()
    assert (world.state("one"), world.state("two")) == (S.ASSIGNED, S.RUNNING)


@pytest.mark.parametrize(
    ("old", "new", "expect"),
    [
        pytest.param(S.READY, S.RUNNING, True, id="forward"),
        pytest.param(S.RUNNING, S.READY, False, id="backward"),
        pytest.param(S.COMPLETE, S.FAILED, False, id="ended tasks stay ended"),
        pytest.param(S.RUNNING, S.RUNNING, False, id="the same status"),
    ],
)
def test_task_states_only_move_forward(old: TaskState, new: TaskState, expect: bool) -> None:
    assert is_newer_status(TaskStatus(state=old), TaskStatus(state=new)) is expect


async def test_nodes_that_start_tasks_share_one_write(world: World) -> None:
    world.unsettled, before = ["one", "other"], world.store.version
    world.report(1, one=S.RUNNING)
    await asyncio.sleep(GATHER_S / 4)
    assert (world.state("one"), world.stored) == (S.ASSIGNED, [])
    world.report(1, "b", other=S.RUNNING)
    await asyncio.sleep(GATHER_S / 4)
    assert world.state("one") is world.state("other") is S.RUNNING
    assert world.store.version == before + 1


@pytest.mark.parametrize(
    ("unsettled", "state", "waits_s"),
    [
        pytest.param(["one", "two"], S.RUNNING, 0, id="no other node is busy"),
        pytest.param(["other"], S.RUNNING, GATHER_S, id="a node is slow"),
        pytest.param(["other"] * 10_000, S.RUNNING, GATHER_S, id="many tasks"),
        pytest.param(["other"] * 10_000, S.FAILED, 0, id="a failed task gets no more requests"),
    ],
)
async def test_how_long_a_report_waits(world: World, unsettled, state, waits_s) -> None:
    world.unsettled = unsettled
    world.report(1, one=state)
    if waits_s:
        await asyncio.sleep(waits_s - 0.005)
        assert world.state("one") is S.ASSIGNED
    await asyncio.sleep(0.01)
    assert world.state("one") is state
