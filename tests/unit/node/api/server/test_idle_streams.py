"""Checks that streams without data end when their client disconnects."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from node.api.app import make_app
from node.api.server import streaming
from node.listeners.http_connection import serve_http
from tests.support.api_daemon import api_daemon

pytestmark = pytest.mark.real_time


@pytest.fixture
async def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Return the path of the API's socket."""
    monkeypatch.setattr(streaming, "CLIENT_CHECK_S", 0.01)
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        runner = web.AppRunner(make_app(daemon))
        await runner.setup()
        listening = socket.socket(socket.AF_UNIX)
        listening.bind(str(tmp_path / "api.sock"))
        server = await serve_http(listening, None, runner)
        yield str(tmp_path / "api.sock")
        server.close()
        await runner.cleanup()


async def test_streams_without_data_end_when_their_client_disconnects(path: str) -> None:
    before = asyncio.all_tasks()
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(path)) as session:
        made = {"Image": "web"}
        async with session.post("http://d/containers/create?name=web", json=made) as answer:
            assert answer.status == 201
        wait = "http://d/containers/web/wait?condition=next-exit"
        async with session.get("http://d/events") as events, session.post(wait) as waiting:
            assert (events.status, waiting.status) == (200, 200)
            assert len(asyncio.all_tasks() - before) > 2
    _, left = await asyncio.wait(asyncio.all_tasks() - before, timeout=10)
    assert left == set()


async def test_a_silent_stream_breaks_off_when_the_client_half_closes(path: str) -> None:
    """A normal end of the answer would mean that there are no more events."""
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b"GET /events HTTP/1.1\r\nHost: d\r\n\r\n")
    writer.write_eof()
    with contextlib.suppress(ConnectionResetError):
        assert (await reader.read()).partition(b"\r\n\r\n")[2] == b""
    writer.close()
