"""Tests how a node answers a request for log lines."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator

import pytest

from common.protocol.dispatcher import LogChunk, LogCredit, LogEnd, LogLine, LogRequest, encode
from common.wire.rpc import MESSAGE_LIMIT
from worker.agent.log_publisher import LogSender


class Executor:
    """Has one line for each task, which tells how the task's log was requested."""

    def container_state(self, task_id: str) -> str:
        return task_id

    async def logs(self, task_id: str, request: LogRequest) -> AsyncIterator[LogLine]:
        text = f"since {request.since_ns}, tail {request.tail}"
        yield LogLine(task_id=task_id, stream=1, time_ns=1, data=text.encode())


async def test_the_tail_does_not_apply_to_a_log_that_continues() -> None:
    sent: list[LogChunk | LogEnd] = []

    async def send(message: LogChunk | LogEnd) -> None:
        sent.append(message)

    request = LogRequest(
        request_id="r", task_ids=("t1", "t2"), since_ns=7, tail=5, after={"t1": (901, 1)}
    )
    await LogSender(request, Executor(), None, send).run()
    *chunks, end = sent
    lines = {line.task_id: line.data.decode() for chunk in chunks for line in chunk.lines}
    assert lines == {"t1": "since 7, tail -1", "t2": "since 7, tail 5"}
    assert end == LogEnd(request_id="r", error="")


async def test_a_log_that_the_disk_cannot_read_is_reported_to_the_client() -> None:
    """Otherwise, the error would end the node's session with the manager."""
    sent: list[LogChunk | LogEnd] = []

    class Broken(Executor):
        async def logs(self, task_id: str, request: LogRequest) -> AsyncIterator[LogLine]:
            raise OSError(errno.EIO, os.strerror(errno.EIO), "/var/lib/shoal/log")
            yield

    async def send(message: LogChunk | LogEnd) -> None:
        sent.append(message)

    await LogSender(LogRequest(request_id="r", task_ids=("t1",)), Broken(), None, send).run()
    (end,) = sent
    assert isinstance(end, LogEnd)
    assert "Input/output error" in end.error


async def test_a_slow_client_of_empty_lines_does_not_fill_the_memory() -> None:
    read = 0

    class Endless(Executor):
        async def logs(self, task_id: str, request: LogRequest) -> AsyncIterator[LogLine]:
            nonlocal read
            while True:
                read += 1
                yield LogLine(task_id=task_id, stream=1, time_ns=1, data=b"\n")

    async def send(message: LogChunk | LogEnd) -> None:
        await asyncio.Event().wait()

    request = LogRequest(request_id="r", task_ids=("t1",))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(60):
            await LogSender(request, Endless(), None, send).run()
    assert read < 10_000


async def test_long_details_do_not_make_a_message_too_large_for_the_session() -> None:
    sizes: list[int] = []

    class Detailed(Executor):
        async def logs(self, task_id: str, request: LogRequest) -> AsyncIterator[LogLine]:
            for _ in range(1000):
                yield LogLine(task_id=task_id, stream=1, time_ns=1, data=b"\n", details="a" * 40000)

    async def send(message: LogChunk | LogEnd) -> None:
        sizes.append(len(encode(message)))
        sender.on_message(LogCredit(request_id="r"))

    sender = LogSender(LogRequest(request_id="r", task_ids=("t1",)), Detailed(), None, send)
    await sender.run()
    assert max(sizes) < MESSAGE_LIMIT
