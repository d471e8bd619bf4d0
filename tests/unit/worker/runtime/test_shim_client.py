"""Tests the daemon's side of the connection when the shim is slow or has ended."""

import asyncio
import gc
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from common.errors import Unavailable
from worker.runtime import ipc
from worker.runtime.shim_client import ShimClient, ShimError

pytestmark = pytest.mark.real_time


class Shim:
    """A shim that only sends its greeting. The test sends all other answers."""

    def __init__(self, directory: Path) -> None:
        self.listener = ipc.listen(str(directory), ipc.SOCKET)
        self.connection: socket.socket | None = None

    async def greet(self) -> None:
        loop = asyncio.get_running_loop()
        self.connection, _ = await loop.sock_accept(self.listener)
        self.connection.setblocking(False)
        await self.answer({"pid": 1, "code": "9999.0"})  # a release that no daemon replaces

    async def answer(self, ok: dict[str, Any]) -> str:
        """Answer the next request, and return it."""
        assert self.connection is not None
        loop, heard = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self.connection, heard.set)
        await heard.wait()
        loop.remove_reader(self.connection)
        message, _ = ipc.receive(self.connection)
        ipc.send(self.connection, {"n": message["n"], "ok": ok})
        return str(message["op"])

    def die(self) -> None:
        self.listener.close()
        if self.connection is not None:
            self.connection.close()


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[ShimClient, Shim]]:
    shim = Shim(tmp_path)
    client = ShimClient(tmp_path, tmp_path, tmp_path, lambda _: None, lambda: None)
    async with asyncio.TaskGroup() as group:
        group.create_task(shim.greet())
        await client.open()
    yield client, shim
    shim.die()
    await client.close()


async def test_a_request_to_a_dead_shim_raises_unavailable(
    pair: tuple[ShimClient, Shim],
) -> None:
    """Only the caller of the request gets an error."""
    client, shim = pair
    unhandled: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    shim.die()
    with pytest.raises(Unavailable):
        await client.request("list")
    gc.collect()
    assert unhandled == []
    assert not client.connected


async def test_a_request_that_is_too_long_is_refused(pair: tuple[ShimClient, Shim]) -> None:
    client, _ = pair
    with pytest.raises(ShimError, match="the request is too long"):
        await client.request("exec", process={"args": ["x" * ipc.LARGEST]})
    assert client.connected


async def test_requests_wait_while_the_shims_socket_is_full(
    pair: tuple[ShimClient, Shim],
) -> None:
    """If the shim ends, the waiting requests fail."""
    client, shim = pair
    long = "x" * (ipc.LARGEST - 100)
    async with asyncio.TaskGroup() as group:
        asked = [group.create_task(client.request("start", text=long)) for _ in range(8)]
        for _ in asked:
            assert await shim.answer({}) == "start"
    refused = [client.request("start", text=long) for _ in range(8)]
    async with asyncio.TaskGroup() as group:
        answers = group.create_task(asyncio.wait_for(gather(refused), 20))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        shim.die()
    assert [type(answer) for answer in answers.result()] == [Unavailable] * 8


async def test_a_shim_that_dies_after_its_greeting_is_not_used(tmp_path: Path) -> None:
    first = Shim(tmp_path)
    client = ShimClient(tmp_path, tmp_path, tmp_path, lambda _: None, lambda: None)
    async with asyncio.TaskGroup() as group:
        opening = group.create_task(client.open())
        await first.greet()
        first.die()
        second = Shim(tmp_path)
        group.create_task(second.greet())
        await opening
        assert client.connected
    second.die()
    await client.close()


async def test_a_second_open_closes_the_first_connection(pair: tuple[ShimClient, Shim]) -> None:
    client, shim = pair
    ours, theirs = client._connection, shim.connection
    assert ours
    assert theirs
    with theirs:
        await asyncio.gather(shim.greet(), client.open())
    assert ours.fileno() == -1
    assert client.connected


async def test_clients_of_a_lost_shim_do_not_delay_a_replacement(
    pair: tuple[ShimClient, Shim],
) -> None:
    client, shim = pair
    await asyncio.gather(client.request("attach", container="a"), shim.answer({}))
    shim.die()
    for _ in range(2):  # the second one finds no connection
        with pytest.raises(Unavailable):
            await client.request("attach", container="b")
    assert not client._attached_early


async def gather(requests: list[Any]) -> list[Any]:
    return await asyncio.gather(*requests, return_exceptions=True)
