"""Sends messages in one direction with little overhead. Managers use it for Raft messages.

A connection begins as HTTP, so that the cluster listener can accept it and check the client. After
the answer 101, the client sends only frames. A frame is the length of a message in four bytes
(big-endian), and the message.

This costs less than a WebSocket: messages are not masked, no asyncio task has to wake up for each
message, and the sender never waits.
"""

import asyncio
import struct
from collections.abc import Callable
from typing import Any, Protocol, cast

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from common.wire.transport_compat import abort

MESSAGE_LIMIT = 32 << 20  # maximum size of a message in bytes
# After this many bytes, do not wait any longer for the end of the answer's header
HEAD_LIMIT = 16 << 10
_LENGTH = struct.Struct(">I")
_ACCEPTED = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: frames\r\n\r\n"


class Transport(Protocol):
    """The methods of transports that this module uses. asyncio and uvloop have no common class."""

    def write(self, data: bytes) -> None: ...
    def abort(self) -> None: ...
    def get_write_buffer_size(self) -> int: ...
    def get_extra_info(self, name: str) -> Any: ...


class FrameSender(asyncio.Protocol):
    """The client's end of a connection.

    `opened` is a future that ends when the server has accepted the connection. If the connection
    fails, the future raises an error.
    """

    def __init__(self, path: str) -> None:
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # An attempt can be given up before anybody waits for `opened`. asyncio would log its error.
        self.opened.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._path = path
        self._head = b""
        self._lost = asyncio.Event()
        self._transport: Transport | None = None

    def get_extra_info(self, name: str) -> Any:
        """Return a detail of the connection, such as "ssl_object", or None without a connection."""
        return self._transport.get_extra_info(name) if self._transport is not None else None

    def send(self, message: bytes) -> None:
        """Send a message without waiting.

        If the connection is broken, the message is lost, and no error is raised. See
        `wait_disconnected`.
        """
        if self._transport is not None:
            self._transport.write(_LENGTH.pack(len(message)) + message)

    @property
    def buffered_bytes(self) -> int:
        """Return how many bytes of sent messages still wait to be passed to the kernel."""
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    async def wait_disconnected(self) -> None:
        """Wait until the connection is broken or closed."""
        await self._lost.wait()

    def close(self) -> None:
        """Close the connection at once, and discard unsent messages. Safe to repeat."""
        abort(self._transport)

    # The transport calls the following methods.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(Transport, transport)
        request = f"GET {self._path} HTTP/1.1\r\nHost: manager\r\n"
        self._transport.write(request.encode() + b"Connection: Upgrade\r\nUpgrade: frames\r\n\r\n")

    def data_received(self, data: bytes) -> None:
        if self.opened.done():
            return  # the server sends nothing after its answer
        self._head += data
        if b"\r\n\r\n" not in self._head and len(self._head) < HEAD_LIMIT:
            return
        if self._head.startswith(b"HTTP/1.1 101 "):
            self.opened.set_result(None)
        else:
            status = self._head.partition(b"\r\n")[0].decode("latin-1")
            self.opened.set_exception(ConnectionRefusedError(f"refused: {status[:80]}"))

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._lost.set()
        if not self.opened.done():
            self.opened.set_exception(ConnectionResetError("the connection broke"))


class FrameReader(asyncio.Protocol):
    """The server's end of a connection."""

    def __init__(self, transport: Transport, http: asyncio.BaseProtocol, take: "Take") -> None:
        self._transport = transport
        self._http = http
        self._take = take
        self._buffer = bytearray()
        self.lost = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        if self._buffer:
            self._buffer += data
            used = self._take_all(self._buffer)
            del self._buffer[:used]
        else:
            used = self._take_all(data)
            self._buffer += memoryview(data)[used:]

    def _take_all(self, data: bytes | bytearray) -> int:
        """Handle the complete messages in `data`, and return how many bytes of `data` are done.

        If a message is too long, close the connection.
        """
        begin = 0
        while len(data) - begin >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(data, begin)
            if length > MESSAGE_LIMIT:
                abort(self._transport)
                return len(data)
            end = begin + _LENGTH.size + length
            if end > len(data):
                break
            self._take(bytes(data[begin + _LENGTH.size : end]))
            begin = end
        return begin

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        self._http.connection_lost(exc)


Take = Callable[[bytes], None]
"""Takes one received message. It is called on the event loop, so it must not block."""


class _Taken(web.StreamResponse):
    """An answer that tells aiohttp to send nothing, because the request was already answered."""

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        return None

    async def write_eof(self, data: bytes = b"") -> None:
        return None


async def receive_frames(request: web.Request, take: Take) -> web.StreamResponse:
    """Pass each message from the client of `request` to `take`, until the connection ends."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the client has gone")
    reader = FrameReader(transport, transport.get_protocol(), take)
    transport.set_protocol(reader)
    transport.write(_ACCEPTED)
    try:
        await reader.lost.wait()
    finally:
        if not reader.lost.is_set():
            abort(transport)
    return _Taken()
