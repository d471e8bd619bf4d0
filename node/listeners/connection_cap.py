"""Caps the connections of unknown callers at the TCP ports of the API and the metrics.

Without a cap, anybody who reaches such a port could use up the daemon's file descriptors.
"""

import asyncio
from collections.abc import Callable
from typing import cast

from node.listeners.unauthenticated_limits import (
    UnauthenticatedConnection,
    UnauthenticatedLimiter,
    max_connections,
)


def new_connection_limiter() -> UnauthenticatedLimiter:
    """Return the table of one port. It gets a quarter of what the cluster's port gets."""
    return UnauthenticatedLimiter(max(max_connections() // 4, 2))


class CappedConnection(asyncio.Protocol):
    """Passes a connection on to another protocol, and counts it until it ends or calls `leave`.

    `make` gets the function `leave`, and returns that protocol.
    """

    def __init__(
        self, cap: UnauthenticatedLimiter, make: Callable[[Callable[[], None]], asyncio.Protocol]
    ) -> None:
        self._cap = cap
        self._inner = make(self._leave)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        peer = transport.get_extra_info("peername")  # None if the caller has already left
        self._visit = UnauthenticatedConnection(
            peer[0] if peer else "", cast(asyncio.Transport, transport).abort
        )
        self._cap.add_connection(self._visit)
        self._inner.connection_made(transport)

    def _leave(self) -> None:
        self._cap.remove_connection(self._visit)

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave()
        self._inner.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()
