"""Hides the differences between the transports of asyncio and uvloop."""

import asyncio
import contextlib
from typing import Protocol


class Abortable(Protocol):
    """The transports of the two event loops have no common class."""

    def abort(self) -> None: ...


def abort(transport: Abortable | None) -> None:
    """Close a connection at once, and discard unsent data. Safe to repeat."""
    if transport is not None:
        # Python 3.11.2 (Debian 12) raises AttributeError if a TLS connection is already lost.
        with contextlib.suppress(AttributeError):
            transport.abort()


def write(connection: asyncio.StreamWriter | asyncio.WriteTransport, data: bytes) -> None:
    """Send `data` without waiting. Raises ConnectionResetError if the connection is closed.

    uvloop's own `write` raises RuntimeError then, which no handler of network errors expects.
    """
    if connection.is_closing():
        raise ConnectionResetError("the connection is closed")
    connection.write(data)
