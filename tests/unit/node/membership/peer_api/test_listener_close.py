"""Checks that a closed listener also stops serving connections that are already open."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from common.asyncio_tasks import cancel_and_wait
from common.crypto import tls
from common.crypto.tls import MANAGER
from common.wire import rpc
from node.membership.peer_api.cluster_listener import ClusterListener
from tests.unit.node.cluster_port import ROOT, credentials, make_listener

pytestmark = pytest.mark.real_time


@contextlib.asynccontextmanager
async def open_connection() -> AsyncIterator[tuple[ClusterListener, asyncio.StreamReader]]:
    """Open a listener, and a connection on which one request was answered."""
    client = rpc.Client(tls.client_context(ROOT[0]))
    listener = make_listener(MANAGER, client)
    bound = socket.create_server(("127.0.0.1", 0))
    await listener.server.start(bound, tls.server_context(credentials("server", MANAGER)))
    reader, writer = await asyncio.open_connection(
        *bound.getsockname(), ssl=tls.client_context(ROOT[0]), server_hostname=MANAGER
    )
    try:
        writer.write(b"GET /ca/root HTTP/1.1\r\nHost: manager\r\n\r\n")
        assert (await reader.readline()).endswith(b"200 OK\r\n")
        await reader.readuntil(b"-----END CERTIFICATE-----\n")
        yield listener, reader
    finally:
        writer.close()
        await listener.close()
        await client.close()


async def test_a_client_can_disconnect_before_its_stream_begins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This is no error of the listener."""

    async def gone(*_: object) -> None:
        raise ConnectionResetError("Cannot write to closing transport")

    monkeypatch.setattr(rpc, "accept_stream", gone)
    async with open_connection() as (listener, _):
        assert isinstance(await listener._serve(None, None), web.Response)  # type: ignore[arg-type]


async def test_closing_the_listener_closes_idle_connections() -> None:
    async with open_connection() as (listener, reader), asyncio.timeout(5):
        await listener.close()
        assert await reader.read() == b""


@pytest.mark.parametrize("steps", range(8))
async def test_idle_connections_are_closed_even_if_closing_is_cancelled(steps: int) -> None:
    async with open_connection() as (listener, reader), asyncio.timeout(5):
        closing = asyncio.get_running_loop().create_task(listener.close())
        for _ in range(steps):
            await asyncio.sleep(0)
        await cancel_and_wait(closing)
        await listener.close()
        assert await reader.read() == b""


async def test_requests_after_the_listener_was_closed_get_no_answer() -> None:
    """The connection was accepted before, but its TLS handshake begins later."""
    client = rpc.Client(tls.client_context(ROOT[0]))
    listener = make_listener(MANAGER, client)
    bound = socket.create_server(("127.0.0.1", 0))
    address = bound.getsockname()
    await listener.server.start(bound, tls.server_context(credentials("server", MANAGER)))
    reader, writer = await asyncio.open_connection(*address)
    for _ in range(9):
        await asyncio.sleep(0)  # the connection is accepted, but the client has sent nothing yet
    await listener.close()
    answer = b""
    async with asyncio.timeout(5):
        with contextlib.suppress(ConnectionError):
            await writer.start_tls(tls.client_context(ROOT[0]), server_hostname=MANAGER)
            writer.write(b"GET /ca/root HTTP/1.1\r\nHost: manager\r\n\r\n")
            answer = await reader.read()
    assert answer == b""
    writer.close()
    await client.close()
