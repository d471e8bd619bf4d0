"""Tests clients that end their input, and then wait for the answer."""

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from common.model.base import Model
from node.api.server.progress import send_progress
from node.api.server.streaming import cancel_on_disconnect
from node.listeners.http_connection import is_disconnected, serve_http

pytestmark = pytest.mark.real_time

Ask = Callable[[str], Coroutine[Any, Any, bytes]]


@pytest.fixture
def ended() -> asyncio.Event:
    """Return an event that is set when the endless answer has ended."""
    return asyncio.Event()


@pytest.fixture
async def ask(tmp_path: Path, ended: asyncio.Event) -> AsyncIterator[Ask]:
    """Send a text, end the input, and return everything that comes back."""

    async def size(request: web.Request) -> web.Response:
        await asyncio.sleep(0.01)  # in the meantime, the client closes the connection
        return web.Response(text=f"{len(await request.read())} bytes")

    async def endless(request: web.Request) -> web.StreamResponse:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    async def websocket(request: web.Request) -> web.StreamResponse:
        connection = web.WebSocketResponse()
        await connection.prepare(request)
        async for _ in connection:
            pass
        ended.set()
        return connection

    async def steps() -> AsyncGenerator[Model, None]:
        ended.set()
        yield Model()

    async def restore(request: web.Request) -> web.StreamResponse:
        while not is_disconnected(request):  # noqa: ASYNC110  no event tells that
            await asyncio.sleep(0)
        try:
            return await send_progress(request, steps())
        except ConnectionResetError:
            return web.Response()

    app = web.Application()
    app.router.add_post("/restore", restore)
    app.router.add_get("/websocket", websocket)
    app.router.add_route("*", "/size", size)
    app.router.add_get("/endless", cancel_on_disconnect(endless))
    runner = web.AppRunner(app)
    await runner.setup()
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(tmp_path / "api.sock"))
    server = await serve_http(listening, None, runner)

    async def ask(text: str) -> bytes:
        reader, writer = await asyncio.open_unix_connection(str(tmp_path / "api.sock"))
        writer.write(text.encode())
        writer.write_eof()
        try:
            async with asyncio.timeout(10):
                return await reader.read()
        finally:
            writer.close()

    yield ask
    server.close()
    await runner.cleanup()


async def test_a_client_that_has_ended_its_input_gets_the_answer(ask: Ask) -> None:
    for text in ("GET /size HTTP/1.1\r\nHost: x\r\n\r\n", "POST /size HTTP/1.0\r\n\r\n"):
        assert (await ask(text)).endswith(b"\r\n\r\n0 bytes")
    sent = "POST /size HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\nfour"
    assert (await ask(sent)).endswith(b"\r\n\r\n4 bytes")


@pytest.mark.parametrize(
    "text", ["", "GET /si", "POST /size HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\nfou"]
)
async def test_an_incomplete_request_ends_the_connection(ask: Ask, text: str) -> None:
    assert await ask(text) == b""


_UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"


@pytest.mark.parametrize(
    "asked",
    [
        "GET /endless HTTP/1.1\r\nHost: x\r\n\r\n",
        f"GET /websocket HTTP/1.1\r\nHost: x\r\n{_UPGRADE}Sec-WebSocket-Key: {'a' * 22}==\r\n\r\n",
    ],
)
async def test_endless_answers_end_when_the_client_ends_its_input(
    ask: Ask, ended: asyncio.Event, asked: str
) -> None:
    await ask(asked)
    async with asyncio.timeout(5):
        await ended.wait()


async def test_no_step_begins_for_a_client_that_has_gone(ask: Ask, ended: asyncio.Event) -> None:
    await ask("POST /restore HTTP/1.0\r\n\r\n")
    assert not ended.is_set()
