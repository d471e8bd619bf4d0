"""Carries many connections to a daemon over one stream of bytes, so that one login serves them all.

The client begins with `HELLO`. `shoal system dial-stdio` recognises it, answers `WELCOME`, and both
sides then send frames. An older program passes `HELLO` on to the daemon, which takes it for a ping.

ssh's own ControlMaster would still start a Python on the node for each request, allows ten of them
at a time, and leaves a process and a socket behind if the command is killed.
"""

import contextlib
import enum
import itertools
import os
import queue
import select
import socket
import struct
import threading
from collections.abc import Callable

from cli.client.base_error import CliError

HELLO = b"GET /_ping HTTP/1.1\r\nHost: localhost\r\nShoal-Multiplex: 1\r\nConnection: close\r\n\r\n"
WELCOME = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
# The node sends a frame at least this often. ssh's own checks are not enough: a connection of the
# user's ControlMaster has the settings with which it was opened.
ALIVE_S = 10.0
SILENCE_S = 45.0
_PIECE = 65536
# Frames of a connection that may be under way. So one that nobody reads holds up no other.
_WINDOW = 32
_HEAD = struct.Struct("!BII")  # the kind, the connection's number, and the size of the data


class _Kind(enum.IntEnum):
    OPEN = 1
    DATA = 2
    TAKEN = 3  # a DATA frame has been passed on
    END = 4  # the client has no more input, but still reads
    CLOSE = 5  # its data is the reason, if the daemon was not reached
    ALIVE = 6


class Channel:
    """One of the connections. `refusal` says why the node could not connect it to the daemon."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.refusal = ""
        self.is_closed = False
        self.was_cut = False  # whether the stream has ended before this connection
        # This is called when the peer has sent or acknowledged data.
        self.on_frame: Callable[[], None] = lambda: None
        self.room = threading.Semaphore(_WINDOW)
        self.arrived: queue.SimpleQueue[tuple[int, bytes]] = queue.SimpleQueue()  # see _WINDOW

    def close(self) -> None:
        """Stop sending. What has arrived is still passed on."""
        self.is_closed = True
        self.room.release()
        self.arrived.put((_Kind.CLOSE, b""))


class Multiplexer:
    """One side of the stream, which it reads from and writes to the given descriptors."""

    def __init__(self, reading: int, writing: int) -> None:
        self._reading, self._writing = reading, writing
        self._channels: dict[int, Channel] = {}
        self._numbers = itertools.count(1)
        self._write_lock = threading.Lock()
        self._ended = threading.Event()

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set()

    def open_channel(self) -> tuple[socket.socket, Channel]:
        """Return a new connection to the daemon. If the stream has ended, it is closed at once."""
        ours, theirs = socket.socketpair()
        channel = Channel(next(self._numbers))
        self._channels[channel.number] = channel
        if self.has_ended:
            channel.close()
        self._send(_Kind.OPEN, channel.number)
        _start(self._carry, channel, theirs, _Kind.END)
        return ours, channel

    def run_client(self) -> None:
        """Receive until the stream ends. Raises TimeoutError if the node falls silent."""
        self._run(None, SILENCE_S)

    def run_server(self, dial: Callable[[], socket.socket]) -> None:
        """Connect each connection of the client by `dial`, until the stream ends."""
        _start(self._keep_alive)
        self._run(dial, None)  # the client may be stopped, as by Ctrl-Z

    def wait_for_writers(self) -> None:
        """After the end of the stream, wait until no thread writes to its descriptor."""
        with self._write_lock:
            assert self.has_ended

    def _run(self, dial: Callable[[], socket.socket] | None, silence_s: float | None) -> None:
        try:
            while True:
                kind, number, size = _HEAD.unpack(self._read(_HEAD.size, silence_s))
                if size > _PIECE:
                    return  # something else writes into the stream
                data = self._read(size, silence_s)
                if kind == _Kind.OPEN and dial is not None:
                    self._channels[number] = Channel(number)
                    _start(self._connect, self._channels[number], dial)
                elif (channel := self._channels.get(number)) is None:
                    continue
                elif kind == _Kind.TAKEN:
                    channel.on_frame()
                    channel.room.release()
                elif kind == _Kind.CLOSE:
                    channel.refusal = data.decode(errors="replace")
                    channel.close()
                else:
                    channel.on_frame()
                    channel.arrived.put((kind, data))
        except (EOFError, ConnectionError):
            return
        finally:
            self._ended.set()
            for channel in self._channels.copy().values():
                channel.was_cut = not channel.is_closed
                channel.close()

    def _read(self, size: int, silence_s: float | None) -> bytes:
        data = b""
        while len(data) < size:
            data += read_some(self._reading, size - len(data), silence_s)
        return data

    def _send(self, kind: _Kind, number: int, data: bytes = b"") -> None:
        # If the stream is broken, `_run` finds that out, too.
        with self._write_lock, contextlib.suppress(OSError):
            if not self.has_ended:
                write_all(self._writing, _HEAD.pack(kind, number, len(data)) + data)

    def _keep_alive(self) -> None:
        while not self._ended.wait(ALIVE_S):
            self._send(_Kind.ALIVE, 0)

    def _connect(self, channel: Channel, dial: Callable[[], socket.socket]) -> None:
        try:
            sock = dial()
        except CliError as error:
            del self._channels[channel.number]
            self._send(_Kind.CLOSE, channel.number, str(error).encode(errors="replace")[:_PIECE])
            return
        self._carry(channel, sock, _Kind.CLOSE)

    def _carry(self, channel: Channel, sock: socket.socket, at_end: _Kind) -> None:
        """Forward in both directions until the channel is closed. `at_end` follows sock's data."""
        with sock:
            sender = _start(self._send_from, channel, sock, at_end)
            while (frame := channel.arrived.get())[0] != _Kind.CLOSE:
                try:
                    if frame[0] == _Kind.END:
                        sock.shutdown(socket.SHUT_WR)
                    else:
                        sock.sendall(frame[1])
                        self._send(_Kind.TAKEN, channel.number)
                except OSError:
                    # A daemon that refuses the rest of a request may still have an answer to send.
                    if at_end is _Kind.END:
                        self._close(channel)
                        break
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sender.join()
        del self._channels[channel.number]

    def _send_from(self, channel: Channel, sock: socket.socket, at_end: _Kind) -> None:
        with contextlib.suppress(OSError):
            while channel.room.acquire() and not channel.is_closed and (data := sock.recv(_PIECE)):
                self._send(_Kind.DATA, channel.number, data)
        if channel.is_closed:
            return
        if at_end is _Kind.END:
            self._send(_Kind.END, channel.number)
        else:
            self._close(channel)

    def _close(self, channel: Channel) -> None:
        channel.close()
        self._send(_Kind.CLOSE, channel.number)


def read_some(descriptor: int, size: int, silence_s: float | None) -> bytes:
    """Return 1 to `size` bytes. Raises EOFError, TimeoutError and other kinds of OSError."""
    if silence_s is not None and not select.select([descriptor], [], [], silence_s)[0]:
        raise TimeoutError
    if not (data := os.read(descriptor, size)):
        raise EOFError
    return data


def write_all(descriptor: int, data: bytes) -> None:
    left = memoryview(data)
    while left:
        left = left[os.write(descriptor, left) :]


def _start(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread
