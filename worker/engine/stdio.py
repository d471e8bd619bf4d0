"""Connects clients to the stdio of processes. If one side is slow, the other side waits."""

import asyncio
import errno
import fcntl
import os
import socket
import struct
import termios
from collections.abc import Awaitable, Callable

from common.fd_ready import release_fd, wait_any_fd_ready, wait_fd_ready, watch_fd

_READ = 1 << 16
_PACKET = _READ + 1
_INPUT_PACKET = 32 * 1024
_TERMINAL_BUFFER = 1 << 17  # a terminal holds less output than this
_LAST_S = 2.0  # after a process has ended, wait this many seconds for more output, as in Docker


class ExecStdio:
    """The stdio of an exec: its pipes, or the master end of its terminal."""

    def __init__(self, outputs: dict[int, int], stdin: int) -> None:
        """Take over the descriptors of a process's stdio.

        `outputs` maps descriptors to streams (1 stdout, 2 stderr). `stdin` is a descriptor, or -1
        for none. For a terminal, it is the same descriptor as for the output.
        """
        self._outputs = dict(outputs)
        self._stdin = stdin
        self.output_bytes = 0  # including those that were dropped for a disconnected client
        # When to stop waiting for output, as a time of the event loop's clock.
        self._until: float | None = None
        # For each pipe: how many of the bytes from before the process's end are still unread.
        self._unread: dict[int, int] = {}
        self._waiting: asyncio.Timeout | None = None
        self._is_disconnected = False
        # A terminal that the running process has closed. Closing this end too would send SIGHUP.
        self._idle_terminal = -1
        for fd in (*outputs, stdin):
            if fd >= 0:
                os.set_blocking(fd, False)

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next output as (stream, bytes), or None at the end of all output."""
        while self._outputs and not self._is_disconnected:
            for fd, stream in list(self._outputs.items()):
                data = self._read(fd)
                if data:
                    return stream, data
                if data == b"":
                    self._close(fd)
            if self._outputs and not await self._more():
                return None
        return None

    async def _more(self) -> bool:
        """Wait for output. Return False if there was none until the deadline."""
        try:
            async with asyncio.timeout_at(self._until) as self._waiting:
                await wait_any_fd_ready(tuple(self._outputs))
        except TimeoutError:
            return False
        finally:
            self._waiting = None
        return True

    def on_exit(self) -> None:
        """Record that the process has ended.

        A background process (`server &`) can keep the pipes open forever. So new output is only
        read for `_LAST_S` more seconds. Output from before the end is always read.
        """
        loop = asyncio.get_running_loop()
        self._until = loop.time() + _LAST_S
        self._close_idle_terminal()
        self._unread = {fd: _waiting_in(fd) for fd in self._outputs}
        if self._is_disconnected:
            loop.call_at(self._until, self.force_close)
        if self._waiting is not None:
            self._waiting.reschedule(self._until)

    def _read(self, fd: int) -> bytes | None:
        most = _READ
        if self._until is not None and asyncio.get_running_loop().time() > self._until:
            most = min(most, self._unread[fd])
        try:
            data = os.read(fd, most)
            self.output_bytes += len(data)
            self._unread[fd] = max(self._unread.get(fd, 0) - len(data), 0)
            return data
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno == errno.EIO:  # the last process on the terminal has ended
                return b""
            raise

    async def write(self, data: bytes) -> None:
        """Write to stdin. Data that arrives after the process has closed its stdin is dropped."""
        while data and self._stdin >= 0:
            try:
                data = data[os.write(self._stdin, data) :]
            except BlockingIOError:
                await wait_fd_ready(self._stdin, write=True)
            except OSError:
                await self.close_stdin()

    async def close_stdin(self) -> None:
        self._close_stdin()

    def _close_stdin(self) -> None:
        if self._stdin >= 0 and self._stdin not in self._outputs:
            release_fd(self._stdin)
            os.close(self._stdin)
        self._stdin = -1

    def resize(self, rows: int, columns: int) -> None:
        for fd in self._outputs:
            if os.isatty(fd):
                size = struct.pack("HHHH", rows & 0xFFFF, columns & 0xFFFF, 0, 0)
                fcntl.ioctl(fd, termios.TIOCSWINSZ, size)

    def _close(self, fd: int) -> None:
        release_fd(fd)
        del self._outputs[fd]
        if fd == self._stdin:
            self._stdin = -1
        if self._until is None and os.isatty(fd):
            self._idle_terminal = fd
        else:
            os.close(fd)

    def _close_idle_terminal(self) -> None:
        if self._idle_terminal >= 0:
            os.close(self._idle_terminal)
            self._idle_terminal = -1

    async def close(self) -> None:
        """Disconnect the client. The process continues, and its further output is dropped.

        If the pipes were closed, the process would get SIGPIPE at its next output, and on a
        terminal SIGHUP at once.
        """
        self._close_stdin()
        if self._until is not None:
            self.force_close()
        elif not self._is_disconnected:
            self._is_disconnected = True
            for fd in self._outputs:
                watch_fd(fd, self._drop)

    async def hang_up(self) -> None:
        """Disconnect the client. On a terminal, this ends a shell, like closing its window."""
        if self._idle_terminal >= 0 or any(os.isatty(fd) for fd in self._outputs):
            self.force_close()
        else:
            await self.close()

    def _drop(self, fd: int) -> None:
        if self._read(fd) == b"":
            self._close(fd)

    def force_close(self) -> None:
        """Close all descriptors, even if the process, or one that it has started, still runs."""
        for fd in list(self._outputs):
            self._close(fd)
        self._close_idle_terminal()
        self._close_stdin()


def _waiting_in(fd: int) -> int:
    """Return the number of bytes that can be read from a pipe, or at most from a terminal."""
    if os.isatty(fd):  # FIONREAD counts only the first 4 kB
        return _TERMINAL_BUFFER
    return int(struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))[0])


class AttachedStdio:
    """A connection to the shim, which holds the container's stdio."""

    def __init__(
        self,
        connection: socket.socket,
        before: tuple[tuple[int, bytes], ...],
        ended: Callable[[], Awaitable[None]],
    ) -> None:
        """Take over `connection`, a socket to the shim.

        `before` is output from the log, which `read` returns first. At the end of the output,
        `read` awaits `ended`, and then returns None.
        """
        connection.setblocking(False)
        self._connection = connection
        self._before = list(reversed(before))
        self._ended = ended

    async def read(self) -> tuple[int, bytes] | None:
        if self._before:
            return self._before.pop()
        found = await self._read()
        if found is None:
            await self._ended()
        return found

    async def _read(self) -> tuple[int, bytes] | None:
        while True:
            if self._connection.fileno() < 0:
                return None
            try:
                packet = self._connection.recv(_PACKET)
            except BlockingIOError:
                await wait_fd_ready(self._connection.fileno())
                continue
            except ConnectionResetError:
                # The process ended before it had read all input. For this type of socket, the
                # kernel reports that once, and only then returns the last output.
                continue
            except OSError:
                return None
            return (packet[0], packet[1:]) if packet else None

    async def write(self, data: bytes) -> None:
        for start in range(0, len(data), _INPUT_PACKET):
            await self._send(b"\0" + data[start : start + _INPUT_PACKET])

    async def close_stdin(self) -> None:
        await self._send(b"\x01")

    async def _send(self, packet: bytes) -> None:
        while self._connection.fileno() >= 0:
            try:
                self._connection.send(packet)
            except BlockingIOError:
                await wait_fd_ready(self._connection.fileno(), write=True)
            except OSError:
                return
            else:
                return

    async def close(self) -> None:
        release_fd(self._connection.fileno())
        self._connection.close()


class NullStdio:
    """Replaces a process's stdio if the client is not connected to the process.

    `read` returns the output in `before`, for example from the log, and then None.
    """

    def __init__(self, before: tuple[tuple[int, bytes], ...]) -> None:
        self._before = list(reversed(before))

    async def read(self) -> tuple[int, bytes] | None:
        return self._before.pop() if self._before else None

    async def write(self, data: bytes) -> None:
        return None

    async def close_stdin(self) -> None:
        return None

    async def hang_up(self) -> None:
        return None

    async def close(self) -> None:
        return None
