"""Sends responses piece by piece: log lines, output of processes, JSON objects."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncGenerator, AsyncIterator
from typing import TypeVar

import msgspec
from aiohttp import web

from common.wire.transport_compat import abort
from node.api.server import api_versions
from node.api.server.route import Handler
from node.listeners.http_connection import IS_ENDLESS, is_disconnected

T = TypeVar("T")

RAW = "application/vnd.docker.raw-stream"
MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
BROKEN = 3  # Docker's stream number for errors of the daemon itself
CLIENT_CHECK_S = 1.0  # seconds between two checks that the client is still connected
JSON_LINES = "application/x-ndjson"
_LINES = (JSON_LINES, "application/jsonl")
_SEQUENCE = "application/json-seq"


def output_content_type(request: web.Request, tty: bool) -> str:
    """Return the content type of a process's output.

    Since API version 1.42, output with Docker's framing has its own content type.
    """
    return MULTIPLEXED if not tty and api_versions.client_version(request) >= (1, 42) else RAW


def encode_stdio_frame(stream: int, payload: bytes) -> bytes:
    """Return `payload` with Docker's header: the stream's number, three zeros and the length."""
    return bytes((stream, 0, 0, 0)) + len(payload).to_bytes(4, "big") + payload


def format_timestamp(time_ns: int) -> str:
    """Return a time in nanoseconds since 1970 as RFC 3339 text, as in Docker's logs."""
    seconds, fraction = divmod(time_ns, 1_000_000_000)
    moment = dt.datetime.fromtimestamp(seconds, dt.UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{fraction:09d}Z"


async def start_response(request: web.Request, content_type: str) -> web.StreamResponse:
    """Start a response, and send its head at once, because clients wait for it."""
    response = web.StreamResponse(headers={"Content-Type": content_type})
    await response.prepare(request)
    return response


def cancel_on_disconnect(handler: Handler) -> Handler:
    """Return a handler that runs `handler`, and cancels it when the client disconnects.

    Otherwise, the server would notice a lost client only at the next write.
    """

    async def serve(request: web.Request) -> web.StreamResponse:
        request[IS_ENDLESS] = True
        loop = asyncio.get_running_loop()
        scope = asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def check_client() -> None:
            nonlocal timer
            if is_disconnected(request):
                scope.reschedule(loop.time())
            else:
                timer = loop.call_later(CLIENT_CHECK_S, check_client)

        timer = loop.call_later(CLIENT_CHECK_S, check_client)
        try:
            async with scope:
                return await handler(request)
        except TimeoutError:
            if not scope.expired():
                raise
            # If the client still reads, a broken connection tells it that the answer is incomplete.
            abort(request.transport)
            raise ConnectionResetError("the client has disconnected") from None
        finally:
            timer.cancel()

    return serve


class ResponseWriter:
    """A streamed response.

    An error breaks the connection. This tells the client that the response is incomplete.
    """

    def __init__(
        self,
        *,
        request: web.Request,
        content_type: str,
        headers: dict[str, str],
        idle_s: float | None,
    ) -> None:
        """Prepare a streamed response.

        If the client does not take a piece within `idle_s` seconds, the response fails. None: no
        limit.
        """
        self._request = request
        self._idle_s = idle_s
        self.response = web.StreamResponse(headers={"Content-Type": content_type, **headers})

    async def __aenter__(self) -> "ResponseWriter":
        await self.response.prepare(self._request)
        return self

    async def write(self, data: bytes) -> None:
        """Send `data`. Raises ConnectionResetError if the client disconnects or does not read."""
        try:
            async with asyncio.timeout(self._idle_s):
                await self.response.write(data)
        except TimeoutError:
            raise ConnectionResetError(f"the client read nothing for {self._idle_s:g} s") from None

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if kind is None:
            await self.response.write_eof()
        else:
            abort(self._request.transport)


async def send_tar(
    request: web.Request,
    chunks: AsyncGenerator[bytes, None],
    headers: dict[str, str] | None = None,
    idle_s: float | None = None,
) -> web.StreamResponse:
    """Send a tar file. An error before the first byte becomes an ordinary error response."""
    async with contextlib.aclosing(chunks) as source:
        first = await anext(source, b"")
        async with ResponseWriter(
            request=request, content_type="application/x-tar", headers=headers or {}, idle_s=idle_s
        ) as sink:
            await sink.write(first)
            async for chunk in source:
                await sink.write(chunk)
        return sink.response


def json_stream_content_type(request: web.Request) -> str:
    """Return the content type for a stream of JSON objects.

    This is the first type in the client's `Accept` header that is also in `_LINES` or `_SEQUENCE`,
    or else application/json.
    """
    for text in request.headers.get("Accept", "").split(","):
        kind = text.partition(";")[0].strip().lower()
        if kind in (*_LINES, _SEQUENCE):
            return kind
    return "application/json"


async def stream_json_objects(
    request: web.Request,
    objects: AsyncIterator[object],
    content_type: str = "application/json",
) -> web.StreamResponse:
    """Send each JSON object as soon as it is available, in a line of its own."""
    response = await start_response(request, content_type)
    before = b"\x1e" if content_type == _SEQUENCE else b""  # the separator of RFC 7464
    async with contextlib.aclosing(aclosing_generator(objects)) as source:
        async for item in source:
            await response.write(before + msgspec.json.encode(item) + b"\n")
    await response.write_eof()
    return response


async def aclosing_generator(items: AsyncIterator[T]) -> AsyncGenerator[T, None]:
    """Return `items` as a generator. Closing the generator also closes `items`."""
    try:
        async for item in items:
            yield item
    finally:
        close = getattr(items, "aclose", None)
        if close is not None:
            await close()
