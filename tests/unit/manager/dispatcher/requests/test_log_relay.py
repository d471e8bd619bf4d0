"""Tests how the logs of a service from many nodes become one stream."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.ids import IdGenerator
from common.model.task import Task, TaskState
from common.protocol.dispatcher import (
    LogCancel,
    LogChunk,
    LogCredit,
    LogEnd,
    LogLine,
    LogRequest,
)
from manager.dispatcher.requests.log_broker import CREDIT, LogRelay
from manager.dispatcher.requests.pending import PendingRequests
from tests.support import build


class World:
    """Plays the connected `nodes` of a log relay, and a client that reads logs."""

    def __init__(self, *nodes: str) -> None:
        self.nodes = set(nodes)
        self.sent: list[tuple[str, LogRequest | LogCredit | LogCancel]] = []
        self.table = PendingRequests(self._send)
        self.relay = LogRelay(IdGenerator(random.Random(1)), self.table, lambda: 7, str.upper)
        self.lines: list[str] = []
        self._reading: asyncio.Task[None] | None = None

    def _send(self, node_id: str, message: LogRequest | LogCredit | LogCancel) -> bool:
        if node_id in self.nodes:
            self.sent.append((node_id, message))
        return node_id in self.nodes

    async def read(self, tasks: list[Task], *, follow: bool = False, tail: int = -1) -> None:
        request = LogRequest(request_id="", task_ids=(), follow=follow, tail=tail)
        lines = self.relay.read(request, tasks, "service-web")
        self._reading = asyncio.get_running_loop().create_task(self._collect(lines))
        await asyncio.sleep(0.01)

    async def _collect(self, lines: AsyncIterator[LogLine]) -> None:
        try:
            async for line in lines:
                self.lines.append(line.data.decode())
        finally:
            await lines.aclose()  # type: ignore[attr-defined]

    @property
    def done(self) -> bool:
        return self._reading is not None and self._reading.done()

    async def result(self) -> None:
        assert self._reading is not None
        async with asyncio.timeout(1):
            await self._reading

    async def cancel(self) -> None:
        assert self._reading is not None
        self._reading.cancel()
        await asyncio.wait([self._reading])

    def request(self, node: str) -> LogRequest:
        found = [m for n, m in self.sent if n == node and isinstance(m, LogRequest)]
        return found[-1]

    def send_lines(self, node: str, *texts: str, time_ns: int = 1) -> None:
        request = self.request(node)
        lines = tuple(
            LogLine(
                task_id=request.task_ids[0],
                stream=1,
                time_ns=time_ns,
                data=text.encode(),
                mark=(time_ns, 1),
            )
            for text in texts
        )
        self.table.on_reply(node, LogChunk(request_id=request.request_id, lines=lines))

    async def end(self, node: str, error: str = "") -> None:
        self.table.on_reply(node, LogEnd(request_id=self.request(node).request_id, error=error))
        await asyncio.sleep(0.01)


def tasks(*nodes: str) -> list[Task]:
    web = build.service("web")
    return [build.task(web, id=f"t{n}", slot=n, node=node) for n, node in enumerate(nodes, 1)]


async def test_a_warning_belongs_to_a_task_that_tail_does_not_leave_out() -> None:
    states = TaskState.SHUTDOWN, TaskState.RUNNING, TaskState.FAILED
    found = [build.task(id=state.name, node="down", state=state) for state in states]
    lines = World().relay.read(LogRequest(request_id="", task_ids=()), found)
    assert [line.task_id async for line in lines] == ["RUNNING"]


async def test_service_logs_end_when_all_nodes_have_sent_theirs() -> None:
    world = World("a", "b")
    await world.read(tasks("a", "b", "a"))
    assert world.request("a").task_ids == ("t1", "t3")
    world.send_lines("a", "1\n")
    world.send_lines("b", "2\n")
    await world.end("a")
    assert not world.done
    await world.end("b")
    assert world.done
    assert world.lines == ["1\n", "2\n"]


async def test_service_logs_name_a_node_that_is_not_connected() -> None:
    world = World("a")
    await world.read(tasks("a", "b"))
    await world.end("a")
    assert world.done
    assert world.lines == ["warning: incomplete log stream: node B is not available\n"]


async def test_followed_logs_are_only_late_while_a_node_reconnects() -> None:
    world = World()
    await world.read(tasks("a"), follow=True)
    await world.cancel()
    [line] = world.lines
    assert line == "warning: node A is not available; its lines follow when it has reconnected\n"


async def test_logs_without_follow_end_with_a_warning_if_a_node_is_lost() -> None:
    world = World("a")
    await world.read(tasks("a"))
    world.send_lines("a", "1\n")
    world.table.on_disconnected("a")
    await asyncio.sleep(0.01)
    assert world.done
    assert world.lines[0] == "1\n"
    assert "node A disconnected" in world.lines[1]


async def test_followed_logs_continue_when_a_lost_node_returns() -> None:
    """Each task continues after its own last line."""
    world = World("a")
    await world.read(tasks("a", "a", "a"), follow=True, tail=5)
    request = world.request("a")
    lines = tuple(
        LogLine(task_id=task, stream=1, time_ns=time, data=b"line\n", mark=(time, 1))
        for task, time in [("t1", 900), ("t2", 41), ("t2", 42)]
    )
    world.table.on_reply("a", LogChunk(request_id=request.request_id, lines=lines))
    world.table.on_disconnected("a")
    world.relay.on_node_connected("a")
    again = world.request("a")
    assert again.request_id != request.request_id
    assert again.after == {"t1": (900, 1), "t2": (42, 1)}
    assert (again.since_ns, again.tail) == (0, 5), "t3 has sent nothing yet"
    world.send_lines("a", "next\n", time_ns=43)
    await asyncio.sleep(0.01)
    assert world.lines == ["line\n"] * 3 + ["next\n"]
    await world.cancel()
    assert isinstance(world.sent[-1][1], LogCancel)


async def test_followed_logs_end_with_an_error_after_a_change_of_the_leader() -> None:
    world = World("a")
    await world.read(tasks("a"), follow=True)
    world.send_lines("a", "1\n")
    world.relay.close()
    await asyncio.sleep(0.01)
    assert world.lines == ["1\n"]
    with pytest.raises(Unavailable, match="another manager leads"):
        await world.result()


async def test_followed_logs_include_tasks_that_start_later() -> None:
    world = World("a", "b")
    await world.read(tasks("a"), follow=True, tail=0)
    (later,) = tasks("b")
    world.relay.observe(replace(later, id="t9"))
    world.relay.observe(replace(later, id="t9"))
    assert [m for n, m in world.sent if n == "b"] == [world.request("b")]
    # the first lines of a new task are new, too
    assert [world.request(node).tail for node in "ab"] == [0, -1]
    await world.cancel()


async def test_service_logs_end_if_a_node_sends_more_lines_than_allowed() -> None:
    """Otherwise, a node could fill the manager's memory."""
    world = World("a")
    await world.read(tasks("a"))
    for number in range(CREDIT + 1):
        world.send_lines("a", f"{number}\n")
    await asyncio.sleep(0.01)
    assert world.done
    assert len(world.lines) == CREDIT + 1
    assert "more lines than allowed" in world.lines[-1]


@pytest.mark.parametrize("again", ["the node reconnects", "a new task starts"])
async def test_a_client_that_stops_reading_does_not_fill_the_managers_memory(again: str) -> None:
    """The client gets the other lines when it continues to read."""
    world, (task,) = World("a"), tasks("a")
    request = LogRequest(request_id="", task_ids=(), follow=True)
    lines = world.relay.read(request, [task], "service-web")
    first = asyncio.get_running_loop().create_task(anext(lines))
    await asyncio.sleep(0.01)
    for number in range(20):
        for _ in range(CREDIT):
            world.send_lines("a", "unread\n")
        if again == "a new task starts":
            await world.end("a")
            world.relay.observe(replace(task, id=f"new{number}"))
        else:
            world.table.on_disconnected("a")
            world.relay.on_node_connected("a")
    await first
    asked = len(world.sent)
    unread = 0
    while len(world.sent) == asked:
        await anext(lines)
        unread += 1
    assert unread <= 2 * CREDIT
    world.send_lines("a", "new\n")
    while (await anext(lines)).data != b"new\n":
        pass
    await lines.aclose()  # type: ignore[attr-defined]


async def test_a_node_may_send_more_lines_when_the_client_has_read_some() -> None:
    """Lines of tasks that the client did not request are dropped."""
    world = World("a", "b")
    await world.read(tasks("a"))
    world.send_lines("a", "1\n")
    await asyncio.sleep(0.01)
    assert isinstance(world.sent[-1][1], LogCredit)
    request = world.request("a")
    line = LogLine(task_id="foreign", stream=1, time_ns=1, data=b"x")
    world.table.on_reply("a", LogChunk(request_id=request.request_id, lines=(line,)))
    world.table.on_reply("b", LogChunk(request_id=request.request_id, lines=(line,)))
    await world.end("a")
    assert world.lines == ["1\n"]
