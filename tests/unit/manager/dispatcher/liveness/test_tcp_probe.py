"""Tests whether a node's listener accepts connections, with real sockets on loopback."""

import socket
from collections.abc import Iterator

import pytest

from manager.dispatcher.liveness.tcp_probe import accepts_connections

pytestmark = pytest.mark.real_time


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    """Open a listener whose daemon is too busy to accept connections."""
    with socket.create_server(("127.0.0.1", 0), backlog=1) as server:
        yield server


async def test_the_listener_of_a_busy_daemon_still_takes_connections(
    listening: socket.socket,
) -> None:
    port = listening.getsockname()[1]
    assert await accepts_connections(f"127.0.0.1:{port}", 30)
    assert await accepts_connections(f"[::ffff:127.0.0.1]:{port}", 30)


async def test_a_port_without_a_listener_takes_no_connections() -> None:
    with socket.socket() as bound:  # this socket prevents other programs from listening on the port
        bound.bind(("127.0.0.1", 0))
        assert not await accepts_connections(f"127.0.0.1:{bound.getsockname()[1]}", 30)


async def test_a_listener_with_a_full_queue_takes_no_connections(listening: socket.socket) -> None:
    """The kernel drops connections that do not fit into the queue, so the node looks dead."""
    address = f"127.0.0.1:{listening.getsockname()[1]}"
    assert [await accepts_connections(address, 30) for _ in range(2)] == [True, True]
    assert not await accepts_connections(address, 0.01)


@pytest.mark.parametrize("address", ["", "127.0.0.1", "127.0.0.1:x", "127.0.0.1:99999", "a.b:80"])
async def test_an_invalid_address_takes_no_connections(address: str) -> None:
    assert not await accepts_connections(address, 30)
