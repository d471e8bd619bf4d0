"""Runs a command in a task's container, for a client of a manager."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from common.errors import ShoalError, describe_error
from common.protocol.dispatcher import ToAgent
from common.protocol.exec import (
    CREDIT,
    INPUT_CREDIT,
    ExecCredit,
    ExecEnd,
    ExecInput,
    ExecInputAck,
    ExecOutput,
    ExecRequest,
    ExecResize,
    FromAgentExec,
)

Send = Callable[[FromAgentExec], Awaitable[None]]


class ExecStartFailed(ShoalError):
    """The command could not be started. `exit_code` is 126 or 127, as in a shell."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class Process(Protocol):
    """A running command and its stdio."""

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next output as (1 for stdout or 2 for stderr, bytes), or None at the end."""
        ...

    async def write(self, data: bytes) -> None: ...
    async def close_stdin(self) -> None: ...
    async def close(self) -> None:
        """Disconnect from the command. This ends it only if it has a terminal."""
        ...

    async def resize(self, rows: int, columns: int) -> None: ...
    async def exit_code(self) -> int | None:
        """Wait until the command has ended, and return its exit code.

        For a detached command, return None at once.
        """
        ...


Start = Callable[[ExecRequest], Awaitable[Process]]


class ExecRunner:
    """Runs the command that a client requested.

    `on_message` receives the client's input and other messages.
    """

    def __init__(self, request: ExecRequest, start: Start, send: Send) -> None:
        self._request = request
        self._piece = request.max_chunk_size
        self._start = start
        self._send = send
        self._credit = asyncio.Semaphore(CREDIT)
        self._input: asyncio.Queue[bytes] = asyncio.Queue(INPUT_CREDIT)
        self._size = 0, 0
        self._resized = asyncio.Event()

    def on_message(self, message: ToAgent) -> None:
        """Handle a message from the client.

        Input beyond the permitted amount is dropped, so that a manager cannot fill this node's
        memory.
        """
        match message:
            case ExecCredit():
                self._credit.release()
            case ExecInput() if not self._input.full() and len(message.data) <= self._piece:
                self._input.put_nowait(message.data)
            case ExecResize():
                self._size = message.rows, message.columns
                self._resized.set()

    async def run(self) -> None:
        """Run the command, and send its output and exit code to the manager.

        When cancelled, this disconnects from the command.
        """
        try:
            process = await self._start(self._request)
        except ExecStartFailed as error:
            await self._output(1, f"{error}\r\n".encode())
            await self._end(error.exit_code)
            return
        except (ShoalError, OSError) as error:
            await self._end(None, describe_error(error))
            return
        try:
            await self._transfer(process)
        finally:
            await process.close()

    async def _transfer(self, process: Process) -> None:
        code, failure = None, ""
        async with asyncio.TaskGroup() as group:
            resizer = group.create_task(self._resize(process), name="exec size")
            writer = group.create_task(self._write(process), name="exec input")
            while (piece := await process.read()) is not None:
                stream, data = piece
                for begin in range(0, len(data) or 1, self._piece):  # a run begins with no data
                    await self._output(stream, data[begin : begin + self._piece])
            try:
                code = await process.exit_code()
            except ExecStartFailed as error:
                code, failure = error.exit_code, str(error)
            except ShoalError as error:  # the engine forgets the exit codes of old commands
                failure = str(error)
            writer.cancel()
            resizer.cancel()
        await self._end(code, failure)

    async def _write(self, process: Process) -> None:
        while True:
            data = await self._input.get()
            if not data:
                await process.close_stdin()
            else:
                await process.write(data)
            await self._send(ExecInputAck(request_id=self._request.request_id))

    async def _output(self, stream: int, data: bytes) -> None:
        await self._credit.acquire()
        id = self._request.request_id
        await self._send(ExecOutput(request_id=id, stream=stream, data=data))

    async def _end(self, code: int | None, error: str = "") -> None:
        id = self._request.request_id
        await self._send(ExecEnd(request_id=id, exit_code=code, error=error))

    async def _resize(self, process: Process) -> None:
        while True:
            await self._resized.wait()
            self._resized.clear()
            await process.resize(*self._size)
