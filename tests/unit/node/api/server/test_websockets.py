"""Tests attaching to containers by WebSocket, with aiohttp's client and a real server."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import WSMsgType, web

from common.errors import ShoalError
from node.api.server import csrf, websocket
from tests.unit.node.api.server.fake_process import UppercaseProcess

pytestmark = pytest.mark.real_time


class Site:
    """A server on a Unix socket and on a port. It counts clients that detached with keys."""

    def __init__(self, directory: Path, process: UppercaseProcess) -> None:
        self.path, self.detach_count = directory / "api.sock", 0
        self._process = process
        app = web.Application()
        app.router.add_get("/ws", self._attach)
        self.runner = web.AppRunner(app)

    async def _attach(self, request: web.Request) -> web.StreamResponse:
        def leave() -> None:
            self.detach_count += 1

        try:
            csrf.check_same_origin(request)
            websocket.check_upgrade(request)
        except ShoalError as error:
            return web.Response(text=str(error), status=error.http_status)
        tty = "tty" in request.query
        return await websocket.attach_websocket(request, self._process, tty=tty, detached=leave)

    async def start(self) -> str:
        await self.runner.setup()
        await web.UnixSite(self.runner, str(self.path)).start()
        await web.TCPSite(self.runner, "127.0.0.1", 0).start()
        host, port = self.runner.addresses[1][:2]
        return f"{host}:{port}"


@pytest.fixture
def process() -> UppercaseProcess:
    return UppercaseProcess()


@pytest.fixture
async def site(tmp_path: Path, process: UppercaseProcess) -> AsyncIterator[Site]:
    site = Site(tmp_path, process)
    yield site
    await site.runner.cleanup()


async def test_websocket_messages_are_the_input_until_the_output_ends(
    site: Site, process: UppercaseProcess
) -> None:
    """Both text and binary messages are input."""
    await site.start()
    connector = aiohttp.UnixConnector(str(site.path))
    async with (
        asyncio.timeout(10),
        aiohttp.ClientSession(connector=connector) as session,
        session.ws_connect("http://x/ws", origin="http://elsewhere") as client,
    ):
        assert await client.receive_bytes() == b"hello\n"
        await client.send_bytes(b"one\x10\x11")
        assert await client.receive_bytes() == b"ONE\x10\x11"
        await client.send_str("zwölf")
        assert await client.receive_bytes() == "zwölf".encode().upper()
        await process.close_stdin()
        assert await client.receive_bytes() == b"goodbye\n"
        assert (await client.receive()).type is WSMsgType.CLOSE
        assert client.close_code == 1000
    assert process.closed.is_set()
    assert site.detach_count == 0


async def test_a_websocket_client_can_detach_with_keys_or_by_closing(
    site: Site, process: UppercaseProcess
) -> None:
    """The process continues."""
    address = await site.start()
    async with asyncio.timeout(10), aiohttp.ClientSession() as session:
        async with session.ws_connect(f"http://{address}/ws?tty=1") as client:
            assert await client.receive_bytes() == b"hello\n"
            await client.send_bytes(b"a\x10")
            assert await client.receive_bytes() == b"A"
            await client.send_bytes(b"\x11")
            assert (await client.receive()).type is WSMsgType.CLOSE
        assert process.closed.is_set()
        assert site.detach_count == 1
        process.closed.clear()
        async with session.ws_connect(f"http://{address}/ws?tty=1") as client:
            await client.close()
        await process.closed.wait()
        assert site.detach_count == 1


async def test_websockets_from_web_pages_of_other_sites_are_refused(site: Site) -> None:
    """A browser would let them connect."""
    address = await site.start()
    async with asyncio.timeout(10), aiohttp.ClientSession() as session:
        async with session.get(f"http://{address}/ws") as answer:
            assert answer.status == 400
        for other in ("http://evil.example", "null"):
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await session.ws_connect(f"http://{address}/ws", origin=other)
            assert refused.value.status == 403
        async with session.ws_connect(f"http://{address}/ws", origin=f"http://{address}"):
            pass
