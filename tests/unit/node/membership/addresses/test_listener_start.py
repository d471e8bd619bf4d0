"""Tests that a cancelled start of the cluster listener leaves its port free."""

import asyncio
import socket
import threading

import pytest

from node.membership.addresses.address_selection import bind_in_thread

pytestmark = pytest.mark.real_time


async def test_a_port_is_free_again_if_its_listener_was_cancelled() -> None:
    began, go_on = threading.Event(), threading.Event()
    opened: list[socket.socket] = []

    def bind() -> socket.socket:
        began.set()
        go_on.wait(10)
        opened.append(socket.create_server(("127.0.0.1", 0)))
        return opened[0]

    binding = asyncio.get_running_loop().create_task(bind_in_thread(bind))
    await asyncio.to_thread(began.wait, 10)  # noqa: TID251
    binding.cancel()
    await asyncio.sleep(0)
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await binding
    assert opened[0].fileno() == -1
