"""Sends log lines of this node's tasks to the manager that requested them.

The manager limits how many messages are on their way, so a slow client also slows down the reading
of the logs.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable

import msgspec

from common.errors import ShoalError, describe_error
from common.protocol.dispatcher import LogChunk, LogCredit, LogEnd, LogLine, LogRequest, ToAgent
from worker.agent.executor import Executor

CHUNK_BYTES = 64 * 1024  # a message with this many bytes of log lines gets no further lines
BUFFER_BYTES = 256 * 1024  # read no more lines while this many bytes of them wait to be sent
CREDIT_MAX = 64  # the manager can allow at most this many messages at once

Send = Callable[[LogChunk | LogEnd], Awaitable[None]]


class LogSender:
    """Answers one request of a manager for log lines."""

    def __init__(
        self,
        request: LogRequest,
        executor: Executor,
        started: Callable[[str], Awaitable[bool]],
        send: Send,
    ) -> None:
        """Prepare the answer to `request`.

        `started` waits until a task's container has started, or will not start any more. It returns
        False if the task has no container.
        """
        self._request = request
        self._executor = executor
        self._started = started
        self._send = send
        self._credit = asyncio.Semaphore(max(1, min(request.credit, CREDIT_MAX)))
        self._lines: deque[LogLine] = deque()
        self._bytes = 0
        self._moved = asyncio.Condition()
        self._is_read = False

    def on_message(self, message: ToAgent) -> None:
        """Handle a message of the manager about this request."""
        if isinstance(message, LogCredit):
            for _ in range(min(message.chunks, CREDIT_MAX)):
                self._credit.release()

    async def run(self) -> None:
        """Send all lines. Then send a `LogEnd`, which contains the errors if there were any."""
        errors: list[str] = []
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read_all(errors))
            while lines := await self._next_chunk():
                await self._credit.acquire()
                await self._send(LogChunk(request_id=self._request.request_id, lines=lines))
        await self._send(LogEnd(request_id=self._request.request_id, error="; ".join(errors)))

    async def _read_all(self, errors: list[str]) -> None:
        if self._request.archive_of:  # first, because its lines are the oldest
            try:
                async with contextlib.aclosing(self._executor.archived_logs(self._request)) as old:
                    async for line in old:
                        await self._put(line)
            except OSError as error:
                errors.append(describe_error(error))
        async with asyncio.TaskGroup() as group:
            for task_id in self._request.task_ids:
                group.create_task(self._read(task_id, errors))
        async with self._moved:
            self._is_read = True
            self._moved.notify_all()

    async def _read(self, task_id: str, errors: list[str]) -> None:
        try:
            if self._request.follow:  # to follow a log, first wait until its container has started
                is_there = await self._started(task_id)
            else:
                is_there = self._executor.container_state(task_id) is not None
            if not is_there:
                return  # without a container, there are no lines and no error
            request = self._request
            if task_id in request.after:
                request = msgspec.structs.replace(request, tail=-1)
            async with contextlib.aclosing(self._executor.logs(task_id, request)) as lines:
                async for line in lines:
                    await self._put(line)
        except (ShoalError, OSError) as error:
            errors.append(describe_error(error))

    async def _put(self, line: LogLine) -> None:
        async with self._moved:
            await self._moved.wait_for(lambda: self._bytes < BUFFER_BYTES)
            self._lines.append(line)
            self._bytes += _size(line)
            self._moved.notify_all()

    async def _next_chunk(self) -> tuple[LogLine, ...]:
        """Return the next log lines; an empty tuple at the end of the logs."""
        async with self._moved:
            await self._moved.wait_for(lambda: bool(self._lines) or self._is_read)
            taken: list[LogLine] = []
            size = 0
            while self._lines and size < CHUNK_BYTES:
                line = self._lines.popleft()
                taken.append(line)
                size += _size(line)
                self._bytes -= _size(line)
            self._moved.notify_all()
            return tuple(taken)


def _size(line: LogLine) -> int:
    return len(line.data) + len(line.details) + 64  # an empty line also takes memory
