"""Accepts TLS connections of other daemons one by one, in the order in which they came.

asyncio's own server accepts all waiting connections at once. After a change of the leader,
thousands of agents connect at the same time. With so many handshakes side by side, none is finished
before its agent gives up and connects again.

This module accepts only one connection in each round of the event loop. The others wait in the
kernel. So the handshakes that have begun can finish, and Raft and heartbeats are not delayed.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from common.fd_ready import wait_fd_ready

log = logging.getLogger(__name__)

# At most this many new connections wait in the kernel. Other nodes cannot connect until there is
# room.
WAITING_MAX = 256
PAUSE_S = 1.0  # wait this long after an error, for example if no file descriptors are left
# The kernel's TCP_ESTABLISHED; a connection leaves this state when its client closes it.
_ESTABLISHED = 1


async def accept_connections(
    listening: socket.socket, serve: Callable[[socket.socket, str], Coroutine[Any, Any, None]]
) -> None:
    """Accept connections on `listening`, and run `serve` with each and its client's address.

    Runs until cancelled, which also cancels each `serve`. `listening` stays open, and must be
    non-blocking.
    """
    async with asyncio.TaskGroup() as group:
        while True:
            try:
                connection, host = await _next(listening)
            except OSError as error:
                log.warning("cannot accept connections of other daemons: %s", error)
                await asyncio.sleep(PAUSE_S)
                continue
            group.create_task(serve(connection, host), name="new connection")
            await asyncio.sleep(0)


def is_client_connected(connection: socket.socket) -> bool:
    """Whether the client has not closed `connection`."""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _ESTABLISHED


async def _next(listening: socket.socket) -> tuple[socket.socket, str]:
    """Return the first waiting connection that is still open, and its client's address."""
    while True:
        for _ in range(WAITING_MAX):
            connection, host = await _accept_one(listening)
            if is_client_connected(connection):
                return connection, host
            connection.close()
        # While more connections wait, `_accept_one` never pauses, so let other asyncio tasks run
        # here.
        await asyncio.sleep(0)


async def _accept_one(listening: socket.socket) -> tuple[socket.socket, str]:
    """Accept one connection, and return it with its client's address.

    The event loop has a method for this, `sock_accept`. But if that is cancelled just after a
    client was accepted, the connection stays open.
    """
    while True:
        try:
            connection, address = listening.accept()
        except BlockingIOError:
            await wait_fd_ready(listening.fileno())
        else:
            return connection, address[0]
