"""Connects a client's HTTP connection to the stdio of a process, for attach and exec.

After the response's head, the connection carries raw bytes in both directions. When the client
stops sending, the output continues. aiohttp cannot do this. So this module replaces the protocol
object of the connection's transport.
"""

import asyncio
import contextlib
import fcntl
import os
import select
import socket
import termios
from collections.abc import Awaitable, Callable
from typing import Protocol

from aiohttp import web

from common.docker.detach_keys import DEFAULT, DetachKeyScanner
from common.waiting import at_most, wait_for_event
from node.api.server.streaming import encode_stdio_frame, output_content_type
from node.listeners.http_connection import HijackedResponse, is_disconnected

HANG_UP_CHECK_S = 2.0  # how often to check that a client of a silent process is still connected
# How long to wait before each check that the client has read the response's head: 0.8 s in total.
_HEAD_PAUSES_S = (0.0, 0.0, *(0.0001 * 2**n for n in range(13)))
LAST_INPUT_S = 5.0  # how long the client may continue to send after the output has ended
# Highest number of pieces of input that wait for the process. If there are more, the client has to
# wait.
STDIN_QUEUE = 4
# After its client has disconnected, a process loses the rest of its input if it reads none for so
# many seconds.
UNREAD_S = 60.0
_SOCKET_BUFFER_MAX = 16 << 20  # bytes; far more than Linux lets a socket hold by default


class ProcessStdio(Protocol):
    """The stdio of a process."""

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next output as (1 for stdout or 2 for stderr, bytes), or None at the end."""
        ...

    async def write(self, data: bytes) -> None:
        """Write to stdin. Data that arrives after the process has closed its stdin is dropped."""
        ...

    async def close_stdin(self) -> None:
        """Close the process's stdin."""
        ...

    async def close(self) -> None:
        """Disconnect from the process, which continues to run."""
        ...


class _Detached(Exception):
    """The user typed the detach keys. The process continues."""


class _Connection(asyncio.Protocol):
    """Sends and receives raw bytes on a connection that was HTTP before."""

    def __init__(self, transport: asyncio.Transport, http: asyncio.BaseProtocol) -> None:
        self._transport = transport
        self._http = http
        self._writable = asyncio.Event()
        self._writable.set()
        self._lost = asyncio.Event()
        self._heard_all = False
        self._taken = 0  # pieces of input
        self.input: asyncio.Queue[bytes | None] = asyncio.Queue()

    def data_received(self, data: bytes) -> None:
        self.input.put_nowait(data)
        if self.input.qsize() >= STDIN_QUEUE:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        self.input.put_nowait(None)
        return True  # keep the connection open for output

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        self._writable.set()
        raw: socket.socket | None = self._transport.get_extra_info("socket")
        if exc is not None and raw is not None and raw.family is socket.AF_UNIX:
            # A failed write closes the transport, although the kernel still holds input.
            with contextlib.suppress(OSError):
                if data := os.read(raw.fileno(), _SOCKET_BUFFER_MAX):
                    self.input.put_nowait(data)
        self.input.put_nowait(None)
        self._http.connection_lost(exc)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    async def receive(self) -> bytes | None:
        """Return the client's next bytes, or None when it stops sending."""
        data = await self.input.get()
        if self.input.qsize() < STDIN_QUEUE and not self._lost.is_set():
            self._transport.resume_reading()
        self._heard_all = data is None
        self._taken += 1
        return data

    async def head_taken(self) -> None:
        """Wait until the client has read the response's head, for up to 0.8 s.

        docker-py reads the head through a buffer, drops the buffer, and continues to read from the
        socket itself. Output that arrived together with the head would be lost. Only Unix sockets
        show what the client has read.
        """
        raw: socket.socket = self._transport.get_extra_info("socket")
        if self._transport.is_closing() or raw.family is not socket.AF_UNIX:
            return
        for pause_s in _HEAD_PAUSES_S:
            await asyncio.sleep(pause_s)
            if self._transport.is_closing():
                return
            if not any(fcntl.ioctl(raw.fileno(), termios.TIOCOUTQ, b"\0\0\0\0")):
                return

    async def send(self, data: bytes) -> None:
        """Send bytes to the client, or drop them if it has disconnected."""
        await self._writable.wait()
        if self._transport.is_closing():
            await asyncio.sleep(0)  # endless output must not starve `watch`
        else:
            self._transport.write(data)

    async def finish(self) -> None:
        """End the output, then read and drop what the client still sends.

        If the connection were closed with unread input, the kernel would reset it, and the client
        might lose the end of the output.
        """
        if self._transport.is_closing():
            return
        self._transport.write_eof()
        async with at_most(LAST_INPUT_S):
            while not self._heard_all and not self._lost.is_set():
                await self.receive()

    async def watch(self, copying: "asyncio.Task[None]") -> None:
        """Raise ConnectionResetError when the client is gone, and `copying` has sent all its input.

        The event loop cannot distinguish such a client from one that only stopped sending. So this
        method polls the socket. With TCP, it may notice a lost client only at the next output.
        """
        if not self._transport.is_closing():
            raw: socket.socket = self._transport.get_extra_info("socket")
            hung_up = select.poll()
            hung_up.register(raw.fileno(), 0)  # poll() always reports a hang-up and errors
            while not self._lost.is_set() and not hung_up.poll(0):
                await wait_for_event(self._lost, HANG_UP_CHECK_S)
        taken = -1
        while not copying.done() and taken < self._taken:
            taken = self._taken
            await asyncio.wait([copying], timeout=UNREAD_S)
        raise ConnectionResetError("the client has disconnected")


async def attach_stream(
    request: web.Request,
    duplex: ProcessStdio,
    *,
    tty: bool,
    ended: Callable[[], Awaitable[None]] | None = None,
    detach_keys: bytes = DEFAULT,
    detached: Callable[[], None] = lambda: None,
    is_whole: Callable[[], bool] | None = None,
) -> web.StreamResponse:
    """Connect the client to a process's stdio, until the output ends or the client disconnects.

    If the user types `detach_keys` on a terminal, `detached` is called, and the connection is
    closed.

    `ended` waits until the exit code is known. After the end of the output, it is awaited before
    the connection is closed, because clients ask for the exit code right afterwards.

    With `is_whole`, framed output begins with an empty frame of stream 0. A second one follows its
    end if `is_whole()`. Without them, a lost connection looks like the end of the output.
    """
    transport = request.transport
    if transport is None or transport.is_closing():
        await duplex.close()
        raise ConnectionResetError("the client has disconnected")
    await request.read()
    connection = _Connection(transport, transport.get_protocol())
    # Perhaps the client has only stopped sending. If it has disconnected, `watch` notices this.
    if is_disconnected(request):
        connection.eof_received()
    transport.set_protocol(connection)
    mark = encode_stdio_frame(0, b"") if is_whole and not tty else b""
    transport.write(_head(request, tty) + mark)
    escape = DetachKeyScanner(detach_keys) if tty else None
    with contextlib.closing(transport):
        try:
            async with asyncio.TaskGroup() as group:
                copying = group.create_task(_copy_in(connection, duplex, escape), name="stdin")
                helpers = [copying, group.create_task(connection.watch(copying), name="client")]
                await connection.head_taken()
                await _copy_out(connection, duplex, tty)
                if mark and is_whole and is_whole():
                    await connection.send(mark)
                if ended is not None:
                    await ended()
                for helper in helpers:
                    helper.cancel()
        except* ConnectionResetError:
            pass  # the client has disconnected; the process continues
        except* _Detached:
            detached()
        finally:
            await duplex.close()
        await connection.finish()
    return HijackedResponse()


def _head(request: web.Request, tty: bool) -> bytes:
    """Return the response's head: status 101 if the client asked for an upgrade, or else 200."""
    content_type = output_content_type(request, tty)
    if request.headers.get("Upgrade", "").lower() == "tcp":
        return (
            f"HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\n"
            "Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
        ).encode()
    return f"HTTP/1.1 200 OK\r\nContent-Type: {content_type}\r\n\r\n".encode()


async def _copy_in(
    connection: _Connection, duplex: ProcessStdio, escape: DetachKeyScanner | None
) -> None:
    """Copy the client's input to the process. Raises _Detached after the detach keys."""
    while (data := await connection.receive()) is not None:
        leave = False
        if escape is not None:
            data, leave = escape.feed(data)
        if data:
            await duplex.write(data)
        if leave:
            raise _Detached
    await duplex.close_stdin()


async def _copy_out(connection: _Connection, duplex: ProcessStdio, tty: bool) -> None:
    while (output := await duplex.read()) is not None:
        stream, data = output
        await connection.send(data if tty else encode_stdio_frame(stream, data))
