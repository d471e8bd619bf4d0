"""Runs the real `shoal` command against simulated machines.

The command blocks, so it gets a thread. That thread and the event loop take turns: the loop runs,
and virtual time passes, only while the command sleeps or waits for a daemon.
"""

import asyncio
import contextlib
import dataclasses
import errno
import io
import queue
import sys
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

from click.testing import CliRunner

from cli import main
from tests.support.cluster.network import Transport, os_error

HANG_S = 3600.0  # a command that takes so long in virtual time fails the test

Work = Callable[[], Coroutine[Any, Any, Any]]


@dataclasses.dataclass(frozen=True)
class Result:
    exit_code: int
    stdout: str
    stderr: str
    output: str  # both, in their order


class Command:
    """One run of `shoal`. `connect` opens a connection to the API of the machine with a name."""

    def __init__(self, connect: Callable[[str], Transport]) -> None:
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._requests: queue.SimpleQueue[tuple[Work, Future[Any]] | None] = queue.SimpleQueue()
        self._transports: list[Transport] = []

    async def run(
        self, words: Sequence[str], directory: Path, env: Mapping[str, str | None], stdin: str
    ) -> Result:
        """Run the command to its end. A cancellation acts as Ctrl-C."""
        exit_code: Future[int] = Future()
        thread = threading.Thread(target=self._main, args=(exit_code,), daemon=True)
        with (
            contextlib.chdir(directory),
            mock.patch.object(sys, "argv", ["shoal", *words]),
            CliRunner().isolation(input=stdin, env=env) as streams,
        ):
            thread.start()
            try:
                async with asyncio.timeout(HANG_S):
                    await self._serve_requests()
            finally:
                for transport in self._transports:
                    transport.close()
            sys.stdout.flush()
            sys.stderr.flush()
            texts = [stream.getvalue().decode(errors="replace") for stream in streams]
        return Result(exit_code.result(), *texts)

    def _main(self, exit_code: Future[int]) -> None:
        try:
            main.main()
        except SystemExit as end:
            exit_code.set_result(end.code if isinstance(end.code, int) else int(bool(end.code)))
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            exit_code.set_exception(error)
        finally:
            self._requests.put(None)

    async def _serve_requests(self) -> None:
        cancellation = None
        while request := self._requests.get():  # blocks the loop, so that the clock stands still
            work, result = request
            try:
                result.set_result(await work())
            except OSError as error:
                result.set_exception(error)
            except asyncio.CancelledError as error:
                cancellation = error
                result.set_exception(KeyboardInterrupt())
        if cancellation is not None:
            raise cancellation

    # The command's threads call the following methods.

    def on_loop(self, work: Work) -> Any:
        result: Future[Any] = Future()
        self._requests.put((work, result))
        return result.result()

    def sleep(self, seconds: float) -> None:
        self.on_loop(lambda: asyncio.sleep(seconds))

    def open_socket(self, machine_name: str, timeout_s: float | None) -> "_Socket":
        async def connect() -> _Socket:
            transport = self._connect(machine_name)
            self._transports.append(transport)
            reader = asyncio.StreamReader()
            transport.attach(asyncio.StreamReaderProtocol(reader))
            return _Socket(self, transport, reader, timeout_s)

        return self.on_loop(connect)


class _Socket(io.RawIOBase):
    """The methods of a blocking socket that the command's HTTP client uses."""

    def __init__(
        self,
        command: Command,
        transport: Transport,
        reader: asyncio.StreamReader,
        timeout_s: float | None,
    ) -> None:
        self._command = command
        self._transport = transport
        self._reader = reader
        self._timeout_s = timeout_s
        self._unsent = bytearray()

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def fileno(self) -> int:
        return sys.maxsize  # says that it is open, and fails in system calls

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self, 1 << 16)

    def close(self) -> None:
        """Do nothing, as its file may still be read. The command's end closes the connection."""

    def sendall(self, data: bytes) -> None:
        if self._transport.is_closing():
            raise os_error(errno.EPIPE)
        self._unsent += data

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def recv(self, size: int) -> bytes:
        async def exchange() -> bytes:
            self._transport.write(self._unsent)
            self._unsent.clear()
            async with asyncio.timeout(self._timeout_s):
                return await self._reader.read(size)

        return self._command.on_loop(exchange)
