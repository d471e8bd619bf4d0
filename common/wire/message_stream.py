"""Defines two-way streams of messages, for example between an agent and a manager.

`common.wire.rpc` has the real stream (a WebSocket over mutual TLS). Simulations use a stream in
memory.
"""

from typing import Protocol


class StreamClosed(ConnectionError):
    """The stream is closed, or its connection was lost."""


class Stream(Protocol):
    """Sends and receives whole messages, in order.

    Two asyncio tasks must not send at the same time, or receive at the same time.
    """

    async def send(self, data: bytes) -> None:
        """Send one message. Wait if the other end is slow. Raises StreamClosed."""
        ...

    async def receive(self) -> bytes:
        """Return the next message. Raises StreamClosed."""
        ...

    async def close(self) -> None:
        """Close both directions. Safe to repeat."""
        ...
