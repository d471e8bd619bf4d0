"""HTTP/1.1 and HTTP/2 for both ends, behind one interface. Nothing is read until somebody asks.

The first line of a message is in the fields of HTTP/2, such as :path, with either version.
"""

import asyncio
import base64
import contextlib
import hashlib
from collections.abc import Callable, Mapping

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

Fields = dict[str, str]
_GOAWAY = 7  # the type of the frame
_WEBSOCKET_KEY = base64.b64encode(bytes(16)).decode()
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455


class Unprocessed(ConnectionError):
    """The server has said that it did not begin the request, so a client may repeat it."""


def _lines(fields: Mapping[str, str]) -> bytes:
    lines = (f"{name}: {value}\r\n" for name, value in fields.items() if name[0] != ":")
    return "".join(lines).encode() + b"\r\n"


class Http1:
    """One end of a request and its response."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.fields: Fields = {}  # what the other end has sent
        self.trailers: Fields = {}
        self.is_tunnel = False
        self.has_ended = asyncio.Event()  # this end has sent everything
        self._sends_chunks = False
        self._has_chunks = False  # more of them will come
        self._left = 0  # bytes of the body, or of its current chunk

    def send_head(self, fields: Fields, *, has_body: bool = True) -> None:
        fields = dict(fields)
        upgrade = {"connection": "upgrade", "upgrade": "websocket"}
        if ":protocol" in fields:
            fields |= upgrade | {":method": "GET", "sec-websocket-key": _WEBSOCKET_KEY}
            self.is_tunnel = True
        elif self.is_tunnel:
            digest = hashlib.sha1((self.fields["sec-websocket-key"] + _WEBSOCKET_GUID).encode())
            accept = base64.b64encode(digest.digest()).decode()
            fields |= upgrade | {":status": "101", "sec-websocket-accept": accept}
        elif has_body and "content-length" not in fields:
            fields["transfer-encoding"] = "chunked"
            self._sends_chunks = True
        if ":status" in fields:
            first = f"HTTP/1.1 {fields[':status']} Status"
        else:
            first = f"{fields[':method']} {fields[':path']} HTTP/1.1"
            fields["host"] = fields[":authority"]
        self.writer.write(f"{first}\r\n".encode() + _lines(fields))

    async def send(self, data: bytes) -> None:
        self.writer.write(b"%x\r\n%s\r\n" % (len(data), data) if self._sends_chunks else data)
        await self.writer.drain()

    def end(self, trailers: Fields | None = None) -> None:
        if self._sends_chunks:
            self.writer.write(b"0\r\n" + _lines(trailers or {}))
        if self.is_tunnel:
            self.writer.close()
        self.has_ended.set()

    async def head(self) -> Fields:
        first, second, *_ = (await self.reader.readuntil(b"\r\n")).decode().split()
        fields = await self._read_fields()
        self.is_tunnel = "upgrade" in fields
        if first.startswith("HTTP/"):
            fields[":status"] = "200" if second == "101" else second
        else:
            fields |= {":method": "CONNECT" if self.is_tunnel else first, ":path": second}
            fields[":authority"] = fields["host"]
        self._has_chunks = "transfer-encoding" in fields
        self._left = int(fields.get("content-length", 0))
        self.fields = fields
        return fields

    async def _read_fields(self) -> Fields:
        fields = {}
        while line := (await self.reader.readuntil(b"\r\n")).decode().strip():
            name, _, value = line.partition(":")
            fields[name.lower()] = value.strip()
        return fields

    async def read(self) -> bytes:
        """Return the next bytes of the body, or none at its end."""
        if self.is_tunnel:
            return await self.reader.read(1 << 16)
        if self._has_chunks and not self._left:
            size = (await self.reader.readuntil(b"\r\n")).strip()
            self._left = int(size or await self.reader.readuntil(b"\r\n"), 16)
            if not self._left:
                self.trailers, self._has_chunks = await self._read_fields(), False
        if not self._left:
            return b""
        data = await self.reader.read(min(self._left, 1 << 16))
        if not data:
            raise ConnectionError("the body is cut off")
        self._left -= len(data)
        return data


class Http2:
    """One end of a stream. Its window opens only as far as it is read."""

    def __init__(self, connection: "Http2Connection", id: int) -> None:
        self._connection, self._id = connection, id
        self.fields: Fields = {}
        self.trailers: Fields = {}
        self.arrived: asyncio.Queue[events.Event | ConnectionError] = asyncio.Queue()
        self._has_end = False

    def send_head(self, fields: Fields, *, has_body: bool = True) -> None:
        self._connection.state.send_headers(self._id, list(fields.items()), end_stream=not has_body)
        self._connection.flush()

    async def send(self, data: bytes) -> None:
        state = self._connection.state
        rest = memoryview(data)
        while rest:
            size = min(state.local_flow_control_window(self._id), state.max_outbound_frame_size)
            if size <= 0:
                self._connection.has_news.clear()
                await self._connection.has_news.wait()
                continue
            state.send_data(self._id, bytes(rest[:size]))
            self._connection.flush()
            rest = rest[size:]

    def end(self, trailers: Fields | None = None) -> None:
        if trailers:
            self.send_head(trailers, has_body=False)
        else:
            self._connection.state.end_stream(self._id)
            self._connection.flush()

    async def _next(self) -> events.Event:
        event = await self.arrived.get()
        if isinstance(event, ConnectionError):
            raise event
        return event

    async def head(self) -> Fields:
        event = await self._next()
        assert isinstance(event, events.RequestReceived | events.ResponseReceived), event
        self.fields = dict(event.headers)
        return self.fields

    async def read(self) -> bytes:
        """Return the next bytes of the body, or none at its end."""
        while not self._has_end:
            match await self._next():
                case events.DataReceived(data=data, flow_controlled_length=size) if data:
                    self._connection.state.acknowledge_received_data(size, self._id)
                    self._connection.flush()
                    return data
                case events.TrailersReceived(headers=headers):
                    self.trailers = dict(headers)
                case events.StreamEnded():
                    self._has_end = True
        return b""


End = Http1 | Http2


class Http2Connection:
    """A client's end, or with `accept` a server's. As in browsers, only streams limit the flow."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        accept: Callable[[Http2], object] | None = None,
    ) -> None:
        self._reader, self._writer, self._accept = reader, writer, accept
        self._streams: dict[int, Http2] = {}
        self.has_news = asyncio.Event()
        self.is_open = True  # for new streams
        self.state = H2Connection(H2Configuration(client_side=not accept, header_encoding="utf-8"))
        self.state.local_settings[SettingCodes.ENABLE_CONNECT_PROTOCOL] = 1
        self.state.local_settings.acknowledge()
        self.state.initiate_connection()
        self.state.increment_flow_control_window(1 << 30)
        self.flush()

    def flush(self) -> None:
        data = self.state.data_to_send()
        if not self._writer.is_closing():
            self._writer.write(data)

    def new_stream(self) -> Http2:
        id = self.state.get_next_available_stream_id()
        self._streams[id] = Http2(self, id)
        return self._streams[id]

    async def run(self) -> None:
        """Pass frames to their streams, until the connection ends."""
        with contextlib.suppress(OSError, EOFError):
            if self._accept:
                self.state.receive_data(await self._reader.readexactly(24))  # the preface
            while True:
                head = await self._reader.readexactly(9)
                payload = await self._reader.readexactly(int.from_bytes(head[:3]))
                if head[3] == _GOAWAY:  # the library would also end the streams that may continue
                    self._go_away(int.from_bytes(payload[:4]))
                    continue
                for event in self.state.receive_data(head + payload):
                    self._take(event)
                self.flush()
                self.has_news.set()
        self.is_open = False
        for stream in self._streams.values():
            stream.arrived.put_nowait(ConnectionError("the connection has ended"))

    def _go_away(self, last_id: int) -> None:
        self.is_open = False
        for id, stream in self._streams.items():
            if id > last_id and not self._accept:
                stream.arrived.put_nowait(Unprocessed())

    def _take(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived) and self._accept:
            self._streams[event.stream_id] = Http2(self, event.stream_id)
            self._accept(self._streams[event.stream_id])
        stream = self._streams.get(getattr(event, "stream_id", 0))
        if stream is None or isinstance(event, events.WindowUpdated):
            return
        if not isinstance(event, events.StreamReset):
            stream.arrived.put_nowait(event)
        elif event.error_code == ErrorCodes.REFUSED_STREAM:
            stream.arrived.put_nowait(Unprocessed())
        else:
            stream.arrived.put_nowait(ConnectionError(f"the stream is reset: {event.error_code}"))
