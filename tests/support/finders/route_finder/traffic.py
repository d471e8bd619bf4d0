"""The kinds of traffic. Each plays both ends, and notes what arrives.

A piece is sent only when the last one has arrived, so whatever holds one back stalls the play. No
verdict depends on how fast the computer is.
"""

import asyncio
import contextlib
import dataclasses
import random
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from tests.support.finders.route_finder.case import Case
from tests.support.finders.route_finder.ends import Finding, Visitor
from tests.support.finders.route_finder.wire import End, Fields, Http1

Midway = Callable[[], Awaitable[None]]
_BLOCK = random.Random(0).randbytes(1 << 16)
_BLOCKS_MAX = 1024  # of a transfer that nobody reads
_QUIET_S = 0.05  # if this is too short, a fault can be missed, but none is invented
_PROBE_TIMER = "04"  # in /proc/net/tcp


@dataclasses.dataclass(kw_only=True)
class Play:
    case: Case
    visitor: Visitor
    stall_s: float
    backlog_bytes: int = 0  # of an upload, which the task has to read before other requests pass
    notes: list[str] = dataclasses.field(default_factory=list)
    # For each response with text: whether it had a length, and whether it came compressed
    encodings: list[tuple[bool, bool]] = dataclasses.field(default_factory=list)

    @contextlib.asynccontextmanager
    async def awaiting(self, what: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self.stall_s):
                yield
        except TimeoutError:
            raise Finding(f"{what} does not arrive") from None


def _is_corked(end: End) -> bool:
    """Return whether the kernel keeps bytes for `end` until a timer sends them."""
    if not isinstance(end, Http1):
        return False
    ports = [f"{end.writer.get_extra_info(name)[1]:04X}" for name in ("peername", "sockname")]
    for line in Path("/proc/net/tcp").read_text().splitlines():
        _, local, remote, _, queues, timer, *_ = line.split()
        if [local[-4:], remote[-4:]] == ports:
            return timer.startswith(_PROBE_TIMER) and int(queues[:8], 16) > 0
    return False


class _Body:
    """What one end receives, without compression."""

    def __init__(self, play: Play, name: str, end: End) -> None:
        self._play, self._name, self._end = play, name, end
        is_compressed = end.fields.get("content-encoding") == "gzip"
        self._decode = zlib.decompressobj(31).decompress if is_compressed else bytes
        self._data = bytearray()

    async def take(self, size: int) -> bytes:
        """Return the next `size` bytes, or fewer at the end."""
        while len(self._data) < size:
            async with self._play.awaiting(
                f"{self._name}, after {len(self._data)} of {size} bytes,"
            ):
                data = await self._end.read()
            if not data:
                break
            self._data += self._decode(data)
        taken = bytes(self._data[:size])
        del self._data[:size]
        return taken

    async def pass_piece(self, sender: End, piece: bytes) -> None:
        sending = self._play.visitor.scope.start(sender.send(piece))
        taking = self._play.visitor.scope.start(self.take(len(piece)))
        await asyncio.wait([taking], timeout=_QUIET_S)
        # A large piece can fill the window, which starts the same timer.
        if not taking.done() and len(piece) < 1000 and _is_corked(self._end):
            raise Finding(f"{self._name} waits in the kernel for a full packet")
        data = await taking
        self._play.notes.append(f"{self._name}: {len(data)} bytes, CRC {zlib.crc32(data):08x}")
        await sending

    async def take_blocks(self, count: int) -> None:
        for _ in range(count):
            if await self.take(len(_BLOCK)) != _BLOCK:
                raise Finding(f"{self._name} has other bytes than were sent")

    async def finish(self) -> None:
        rest = await self.take(1 << 20)
        self._play.notes.append(f"{self._name} ends with {rest[:50]!r} and {self._end.trailers}")


class _Exchange:
    """A request that has reached the task."""

    def __init__(self, play: Play, kind: str, ends: tuple[End, End, Awaitable[Fields]]) -> None:
        self._play, self._kind = play, kind
        self.visitor, self.task, self._head = ends
        self.request = _Body(play, f"the request of the {kind}", self.task)

    @classmethod
    async def begin(cls, play: Play, kind: str, fields: Fields) -> "_Exchange":
        async with play.awaiting(f"the request of the {kind}"):
            ends = await play.visitor.request(fields, has_body=fields[":method"] != "GET")
        got = ends[1].fields
        # A request that has come by HTTP/1.1, as repeated ones do, keeps its header Host.
        if "host" in got and (play.case.updating or not play.case.http2):
            got.setdefault(":authority", got["host"])
        names = ":method", ":authority", ":path", "content-type", "te", "authorization"
        play.notes.append(f"the task gets {[got.get(name) for name in names]}")
        return cls(play, kind, ends)

    async def respond(self, fields: Fields) -> _Body:
        fields = {":status": "200"} | fields | {"cache-control": "private", "x-own": "a, b"}
        self.task.send_head(fields)
        name = f"the response of the {self._kind}"
        async with self._play.awaiting(name):
            got = await self._head
        encoding = got.get("content-encoding")
        shown = [got.get(name) for name in fields if name != "content-length"]
        self._play.notes.append(f"{name} has {shown}, encoding {encoding not in (None, 'gzip')}")
        is_text = fields.get("content-type") in ("text/plain", "text/html", "application/json")
        if is_text and fields[":status"] == "200":
            self._play.encodings.append(("content-length" in fields, encoding == "gzip"))
        return _Body(self._play, name, self.visitor)

    async def finish(self, response: _Body, trailers: Fields | None = None) -> None:
        self.task.end(trailers)
        await response.finish()
        self._play.visitor.release(self.visitor)


class _Flood:
    """Sends blocks as fast as the other end takes them."""

    def __init__(self, play: Play, sender: End) -> None:
        self.count = 0  # of blocks that were begun
        self._is_stopped = False
        self.sending = play.visitor.scope.start(self._send(sender))

    async def _send(self, sender: End) -> None:
        while not self._is_stopped and self.count < _BLOCKS_MAX:
            self.count += 1
            await sender.send(_BLOCK)

    async def stop_when_blocked(self) -> None:
        before = -1
        while before != self.count:
            before = self.count
            await asyncio.sleep(_QUIET_S)
        self._is_stopped = True


def _pieces(play: Play) -> list[bytes]:
    rng = random.Random(play.case.seed)
    sizes = [rng.choice((0, 3, 20, 200, 5000, 100_000)) for _ in range(rng.randint(2, 4))]
    words = b"data: first words arrive " * 4000
    return [words[:size] + b"\n" for size in (17, *sizes)]


async def page(play: Play, midway: Midway) -> None:
    exchange = await _Exchange.begin(play, "page", {":method": "GET"})
    await midway()
    body = b"".join(_pieces(play))
    status = random.Random(play.case.seed).choice(("200", "200", "200", "403", "500"))
    fields = {":status": status, "content-type": play.case.content_type}
    response = await exchange.respond(fields | {"content-length": str(len(body))})
    # The page is whole before anybody waits for it.
    await asyncio.gather(_send_and_end(exchange.task, body), _note_whole(play, response, len(body)))
    await response.finish()
    play.visitor.release(exchange.visitor)


async def _send_and_end(sender: End, body: bytes) -> None:
    await sender.send(body)
    sender.end()


async def _note_whole(play: Play, response: _Body, size: int) -> None:
    data = await response.take(size)
    play.notes.append(f"the page has {len(data)} bytes, CRC {zlib.crc32(data):08x}")


async def stream(play: Play, midway: Midway) -> None:
    exchange = await _Exchange.begin(play, "stream", {":method": "GET"})
    response = await exchange.respond({"content-type": play.case.content_type})
    for number, piece in enumerate(_pieces(play)):
        await response.pass_piece(exchange.task, piece)
        if number == 1:
            await midway()
    await exchange.finish(response)


async def _converse(play: Play, exchange: _Exchange, response: _Body, midway: Midway) -> None:
    for number, piece in enumerate(_pieces(play)):
        await exchange.request.pass_piece(exchange.visitor, piece)
        await response.pass_piece(exchange.task, piece)
        if number == 1:
            await midway()


async def websocket(play: Play, midway: Midway) -> None:
    fields = {":method": "CONNECT", ":protocol": "websocket", "sec-websocket-version": "13"}
    exchange = await _Exchange.begin(play, "WebSocket", fields)
    response = await exchange.respond({})
    await _converse(play, exchange, response, midway)
    await exchange.finish(response)


async def grpc(play: Play, midway: Midway) -> None:
    kind = {"content-type": "application/grpc"}
    exchange = await _Exchange.begin(play, "call", {":method": "POST", "te": "trailers"} | kind)
    response = await exchange.respond(kind)
    await _converse(play, exchange, response, midway)
    exchange.visitor.end()
    await exchange.request.finish()
    await exchange.finish(response, {"grpc-status": "5", "grpc-message": "none"})


async def upload(play: Play, midway: Midway) -> None:
    """The task reads the first pieces, and then pauses."""
    exchange = await _Exchange.begin(play, "upload", {":method": "POST"})
    for piece in _pieces(play):
        await exchange.request.pass_piece(exchange.visitor, piece)
    flood = _Flood(play, exchange.visitor)
    await flood.stop_when_blocked()
    early = min(flood.count, play.backlog_bytes // len(_BLOCK))
    await exchange.request.take_blocks(early)
    await midway()
    await exchange.request.take_blocks(flood.count - early)
    await flood.sending
    exchange.visitor.end()
    await exchange.request.finish()
    await exchange.finish(await exchange.respond({":status": "201"}))


async def download(play: Play, midway: Midway) -> None:
    """The visitor pauses, as a browser does with a video."""
    exchange = await _Exchange.begin(play, "download", {":method": "GET"})
    response = await exchange.respond({"content-type": play.case.content_type})
    flood = _Flood(play, exchange.task)
    await flood.stop_when_blocked()
    await midway()
    await response.take_blocks(flood.count)
    await flood.sending
    await exchange.finish(response)


async def nothing() -> None:
    pass


KINDS = {kind.__name__: kind for kind in (page, stream, websocket, grpc, upload, download)}
