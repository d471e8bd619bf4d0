"""Tests connections that change from HTTP to a stream, with a real server on a Unix socket."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector, web
from aiohttp.test_utils import TestClient, TestServer

from common.errors import Conflict
from node.api.containers.exec import ExecRoutes
from node.api.server.hijack import attach_stream
from node.api.server.route import CLIENT_API_VERSION
from node.api.server.streaming import encode_stdio_frame
from tests.unit.node.api.server.fake_process import UppercaseProcess

# The daemon's loop: its transports and their sockets differ from those of asyncio.
pytestmark = pytest.mark.real_time


@pytest.fixture
def process() -> UppercaseProcess:
    return UppercaseProcess()


@pytest.fixture
async def socket(tmp_path: Path, process: UppercaseProcess) -> AsyncIterator[Path]:
    async def start(request: web.Request) -> web.StreamResponse:
        request[CLIENT_API_VERSION] = (1, 43)
        return await attach_stream(request, process, tty="tty" in request.query)

    app = web.Application()
    app.router.add_post("/start", start)
    runner = web.AppRunner(app)
    await runner.setup()
    path = tmp_path / "api.sock"
    await web.UnixSite(runner, str(path)).start()
    yield path
    await runner.cleanup()


async def call(
    path: Path, query: str = "", headers: str = "Connection: Upgrade\r\nUpgrade: tcp\r\n"
) -> tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_unix_connection(str(path))
    writer.write(
        f"POST /start{query} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: 2\r\n\r\n{{}}".encode()
    )
    head = await reader.readuntil(b"\r\n\r\n")
    return head, reader, writer


async def close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


async def test_input_and_output_flow_until_the_output_ends(
    socket: Path, process: UppercaseProcess
) -> None:
    """After the end of the client's input, the process still sends its goodbye."""
    head, reader, writer = await call(socket)
    assert head.startswith(b"HTTP/1.1 101 UPGRADED\r\n")
    assert b"multiplexed-stream" in head
    assert await reader.readexactly(14) == encode_stdio_frame(1, b"hello\n")
    writer.write(b"well\n")
    assert await reader.readexactly(13) == encode_stdio_frame(1, b"WELL\n")
    writer.write_eof()
    assert await reader.read() == encode_stdio_frame(2, b"goodbye\n")
    assert process.closed.is_set()
    await close(writer)


async def test_a_client_that_does_not_ask_to_upgrade_gets_200(socket: Path) -> None:
    head, reader, writer = await call(socket, headers="")
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    writer.write_eof()
    assert await reader.read() == encode_stdio_frame(1, b"hello\n") + encode_stdio_frame(
        2, b"goodbye\n"
    )
    await close(writer)


async def test_the_output_of_a_terminal_has_no_frames(socket: Path) -> None:
    head, reader, writer = await call(socket, "?tty=1")
    assert b"raw-stream" in head
    writer.write_eof()
    assert await reader.read() == b"hello\ngoodbye\n"
    await close(writer)


async def test_a_process_can_end_without_reading_its_input(
    socket: Path, process: UppercaseProcess
) -> None:
    """The client still gets all output and its end."""
    process.busy = True
    _, reader, writer = await call(socket)
    writer.write(b"x" * (8 << 20))
    assert await reader.readexactly(14) == encode_stdio_frame(1, b"hello\n")
    process.end()
    assert await reader.read() == b""
    assert process.closed.is_set()
    await close(writer)


async def test_a_process_is_released_when_its_client_disconnects(
    socket: Path, process: UppercaseProcess
) -> None:
    process.ignores_eof = True
    _, _, writer = await call(socket)
    writer.transport.abort()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()
    async with asyncio.timeout(5):
        await process.closed.wait()


@pytest.mark.parametrize("echoes", [False, True])
async def test_a_slow_process_gets_all_input_of_a_client_that_has_disconnected(
    socket: Path, process: UppercaseProcess, echoes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    got, echo = bytearray(), process.write

    async def write(data: bytes) -> None:
        for _ in range(100):
            await asyncio.sleep(0)
        got.extend(data)
        if echoes:
            await echo(b"x")

    monkeypatch.setattr(process, "write", write)
    monkeypatch.setattr("node.api.server.hijack.HANG_UP_CHECK_S", 0)
    _, reader, writer = await call(socket)
    await reader.readexactly(14)
    writer.write(b"x" * 3_000_000)
    await close(writer)
    await process.closed.wait()
    assert len(got) == 3_000_000


@pytest.mark.parametrize("detach", [False, True])
async def test_starting_an_exec_twice_sends_the_error_as_its_output(
    tmp_path: Path, detach: bool
) -> None:
    """Docker does the same, and Compose starts some execs twice."""

    async def refuse(exec_id: str, **_: bool) -> None:
        raise Conflict(f"exec {exec_id} has been started already")

    execs = SimpleNamespace(start=refuse, inspect=lambda _: {"Running": True, "ExitCode": None})
    daemon: Any = SimpleNamespace(engine=SimpleNamespace(execs=execs))
    app = web.Application()
    app.router.add_post("/start/{id}", ExecRoutes(daemon).start)
    runner = web.AppRunner(app)
    await runner.setup()
    path = str(tmp_path / "api.sock")
    await web.UnixSite(runner, path).start()
    async with ClientSession(connector=UnixConnector(path)) as client:
        request = client.post("http://x/start/e1", json={"Detach": detach})
        if detach:
            async with request as answer:
                assert answer.status == 500  # the test's server does not turn errors into answers
        else:
            async with request as answer:
                told = encode_stdio_frame(1, b"exec e1 has been started already\r\n")
                assert (answer.status, await answer.read()) == (200, told)
    await runner.cleanup()


async def test_the_start_of_an_exec_that_gets_no_exit_code_fails() -> None:
    async def refuse(exec_id: str, **_: bool) -> None:
        raise Conflict("container c is not running")

    execs = SimpleNamespace(start=refuse, inspect=lambda _: {"Running": False, "ExitCode": None})
    daemon: Any = SimpleNamespace(engine=SimpleNamespace(execs=execs))
    app = web.Application()
    app.router.add_post("/start/{id}", ExecRoutes(daemon).start)
    async with TestClient(TestServer(app)) as client, client.post("/start/e1", json={}) as answer:
        assert not answer.ok
