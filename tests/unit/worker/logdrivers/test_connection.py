"""Tests the connection to a log server, on the daemon's event loop."""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.certificates import Authority
from worker.logdrivers.connection import LogServerConnection
from worker.logdrivers.driver import TLS, Endpoint

pytestmark = pytest.mark.real_time
Clients = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]


@contextlib.asynccontextmanager
async def log_server(
    directory: Path, tls: bool
) -> AsyncIterator[tuple[LogServerConnection, Clients]]:
    files = Authority().issue(directory / "server", "x")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / "cert.pem", files / "key.pem")
    clients = Clients()
    server = await asyncio.start_server(
        lambda *stream: clients.put_nowait(stream), "127.0.0.1", 0, ssl=context if tls else None
    )
    trust = TLS(str(files / "ca.pem")) if tls else None
    endpoint = Endpoint("tcp", *server.sockets[0].getsockname(), tls=trust)
    connection = LogServerConnection(endpoint, None, "web")
    try:
        async with asyncio.timeout(20):
            yield connection, clients
    finally:
        await connection.close()
        server.close()


@pytest.mark.parametrize("tls", [False, True])
async def test_one_connection_carries_many_deliveries(tmp_path: Path, tls: bool) -> None:
    async with log_server(tmp_path, tls) as (connection, clients):
        for number in range(5):
            await connection.deliver([b"%d" % number])
        reader, writer = await clients.get()
        assert await reader.readexactly(5) == b"01234"
        more = [bytes(16384)] * 500  # more than the kernel takes at once
        for _ in range(2):
            await asyncio.gather(connection.deliver(more), reader.readexactly(16384 * 500))
        writer.close()


@pytest.mark.parametrize("tls", [False, True])
async def test_lines_are_sent_after_the_server_has_reset_the_connection(
    tmp_path: Path, tls: bool
) -> None:
    async with log_server(tmp_path, tls) as (connection, clients):
        await connection.deliver([b"a"])
        _, writer = await clients.get()
        reset = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.get_extra_info("socket").setsockopt(*reset)
        writer.transport.abort()
        assert connection._stream is not None
        with contextlib.suppress(OSError):
            await connection._stream[1].wait_closed()
        await connection.deliver([b"b"])
        reader, writer = await clients.get()
        assert await reader.readexactly(1) == b"b"
        writer.close()


@pytest.mark.parametrize("tls", [False, True])
async def test_an_idle_connection_is_probed(tmp_path: Path, tls: bool) -> None:
    """Otherwise a NAT router forgets it, and the next lines are lost."""
    async with log_server(tmp_path, tls) as (connection, clients):
        await connection.deliver([b"a"])
        assert connection._stream is not None
        own = connection._stream[1].get_extra_info("socket")
        is_on = own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        idle_s = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        (await clients.get())[1].close()
        assert is_on
        assert idle_s <= 60


async def outcomes(endpoint: Endpoint, count: int) -> list[bool]:
    """Send lines, and return whether each of the first attempts is reported as a success."""
    reports = asyncio.Queue[OSError | None]()
    connection = LogServerConnection(endpoint, None, "web", reports.put_nowait)

    async def send() -> None:
        while True:
            await connection.deliver([b"a"])
            if connection._stream is not None:  # the next line comes after the refusal
                with contextlib.suppress(OSError):
                    await connection._stream[0].read()

    try:
        async with asyncio.timeout(20), asyncio.TaskGroup() as group:
            sending = group.create_task(send())
            found = [await reports.get() is None for _ in range(count)]
            sending.cancel()
        return found
    finally:
        await connection.close()


@pytest.mark.parametrize("tls", [False, True])
async def test_lines_wait_while_the_server_closes_each_connection(
    tmp_path: Path, tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy without its server does that, and a server that wants a client's certificate."""
    monkeypatch.setattr("worker.logdrivers.connection._REFUSAL_S", 20)
    files = Authority().issue(tmp_path / "server", "x")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / "cert.pem", files / "key.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    server = await asyncio.start_server(
        lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context if tls else None
    )
    with contextlib.closing(server):
        trust = TLS(str(files / "ca.pem")) if tls else None
        found = await outcomes(Endpoint("tcp", *server.sockets[0].getsockname(), tls=trust), 3)
    assert not any(found if tls else found[1:])


async def test_lines_wait_while_datagrams_are_refused() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as port:
        port.bind(("127.0.0.1", 0))
        port.connect(port.getsockname())  # so the kernel refuses all other senders
        assert await outcomes(Endpoint("udp", *port.getsockname()), 3) == [True, False, False]
