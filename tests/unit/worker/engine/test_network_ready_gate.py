"""Checks that a container is prepared while its network is created, and starts only after that."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from common.errors import Conflict, Unavailable
from worker.engine import network_ready_gate
from worker.network.model import Sandbox

Enter = Callable[[Sandbox], Awaitable[None]]
SANDBOX = Sandbox(id="box", netns="/netns/box")


async def read_gate(waiting: int) -> bytes:
    """Wait at the gate like the container's process, and return the byte that it reads.

    An empty result means that the start was given up. No thread is used, because time is virtual.
    """
    os.set_blocking(waiting, False)
    while True:
        try:
            return os.read(waiting, 1)
        except BlockingIOError:
            await asyncio.sleep(0.001)


async def test_a_container_is_prepared_while_its_network_is_connected() -> None:
    events: list[str] = []

    async def connect(early: Enter) -> Sandbox:
        await early(SANDBOX)
        events.append("connected")
        return SANDBOX

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        await asyncio.sleep(0)
        events.append(f"begun in {sandbox.netns}")
        asked()
        assert await read_gate(waiting) == b"\1"
        events.append("executed")
        return {"pid": 7}

    assert await network_ready_gate.start_during_network_setup(connect, begin) == {"pid": 7}
    assert events == ["begun in /netns/box", "connected", "executed"]


async def test_without_early_access_the_start_begins_after_the_network() -> None:
    async def connect(early: Enter) -> Sandbox:
        return SANDBOX

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        return {"read": await read_gate(waiting)}

    assert await network_ready_gate.start_during_network_setup(connect, begin) == {"read": b"\1"}


async def test_a_network_error_stops_the_start_and_is_reported() -> None:
    seen: list[bytes] = []

    async def connect(early: Enter) -> Sandbox:
        await early(SANDBOX)
        raise Conflict("the port is taken")

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        asked()
        seen.append(await read_gate(waiting))
        raise Unavailable("the container's network could not be made")

    with pytest.raises(Conflict, match="port"):
        await network_ready_gate.start_during_network_setup(connect, begin)
    assert seen == [b""]


async def test_no_process_starts_if_the_network_namespace_cannot_be_created() -> None:
    async def connect(early: Enter) -> Sandbox:
        raise Conflict("no address is free")

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        raise AssertionError("there is no sandbox")

    with pytest.raises(Conflict, match="address"):
        await network_ready_gate.start_during_network_setup(connect, begin)


async def test_a_start_error_is_reported_after_the_network_is_connected() -> None:
    done: list[str] = []

    async def connect(early: Enter) -> Sandbox:
        await early(SANDBOX)
        for _ in range(3):
            await asyncio.sleep(0)
        done.append("connected")
        return SANDBOX

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        raise Unavailable("no such command")

    with pytest.raises(Unavailable, match="command"):
        await network_ready_gate.start_during_network_setup(connect, begin)
    assert done == ["connected"]


async def test_a_cancelled_start_leaves_no_open_descriptors() -> None:
    async def connect(early: Enter) -> Sandbox:
        await early(SANDBOX)
        await asyncio.Event().wait()
        return SANDBOX

    async def begin(sandbox: Sandbox, waiting: int, asked: Callable[[], None]) -> dict[str, Any]:
        await asyncio.Event().wait()
        return {}

    before = os.listdir("/proc/self/fd")
    for turns in range(1, 6):  # turns of the event loop before the start is cancelled
        task = asyncio.get_running_loop().create_task(
            network_ready_gate.start_during_network_setup(connect, begin)
        )
        for _ in range(turns):
            await asyncio.sleep(0)
        assert len(os.listdir("/proc/self/fd")) == len(before) + 2, "the start has not begun"
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert os.listdir("/proc/self/fd") == before
