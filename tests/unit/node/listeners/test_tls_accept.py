"""Tests how a listener with TLS accepts connections."""

import asyncio
import socket

from node.listeners.tls_accept import _accept_one


async def test_a_new_connection_is_not_lost_when_accepting_is_cancelled() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        accepting = loop.create_task(_accept_one(listening), name="accepting")
        await asyncio.sleep(0)
        with socket.create_connection(listening.getsockname()) as client:
            # a timer, so that it runs right after the event loop has seen the connection
            loop.call_later(0, accepting.cancel)
            await asyncio.wait([accepting])
            assert accepting.cancelled()
            async with asyncio.timeout(10):
                with (await _accept_one(listening))[0] as accepted:
                    assert accepted.getpeername() == client.getsockname()
