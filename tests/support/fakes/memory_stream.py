"""Simulates connections in memory, which can be slow, broken or silent."""

import asyncio
import contextlib
import random
from collections import deque

from common.wire.message_stream import StreamClosed

CLOSE_S = 2.0
WINDOW = 64  # maximum number of messages that were sent, but not received yet


class Wire:
    """Both ends of one connection."""

    def __init__(self, rng: random.Random | None = None, delay_s: float = 0.0) -> None:
        """Open the connection. Each message takes up to `delay_s` seconds."""
        self.silent = False  # True: messages are held back, as if the network were interrupted
        self.closed = False  # True: messages that were sent before can still be received
        self.broken = False  # True: messages that were sent before are lost
        self._rng = rng or random.Random(0)
        self._delay_s = delay_s
        self._moved = asyncio.Condition()
        there: deque[tuple[float, bytes]] = deque()
        back: deque[tuple[float, bytes]] = deque()
        self.ends = MemoryStream(self, there, back), MemoryStream(self, back, there)

    def cut(self) -> None:
        """Break the connection. Messages on their way are lost."""
        self.broken = True
        self.close()

    def silence(self, silent: bool) -> None:
        """Interrupt or restore the connection.

        Messages that are sent while it is silent arrive later, as with TCP.
        """
        self.silent = silent
        self._tell_soon()

    def close(self) -> None:
        self.closed = True
        self._tell_soon()

    async def until(self, condition) -> None:  # type: ignore[no-untyped-def]
        async with self._moved:
            await self._moved.wait_for(condition)

    async def tell(self) -> None:
        async with self._moved:
            self._moved.notify_all()

    def due(self) -> float:
        now = asyncio.get_running_loop().time()
        return now + self._rng.uniform(0, self._delay_s)

    def _tell_soon(self) -> None:
        self._telling = asyncio.get_running_loop().create_task(self.tell())


class MemoryStream:
    def __init__(
        self,
        wire: Wire,
        outgoing: deque[tuple[float, bytes]],
        incoming: deque[tuple[float, bytes]],
    ) -> None:
        self._wire = wire
        self._outgoing = outgoing
        self._incoming = incoming

    async def send(self, data: bytes) -> None:
        await self._wire.until(lambda: self._wire.closed or len(self._outgoing) < WINDOW)
        if self._wire.closed:
            raise StreamClosed("the wire is closed")
        self._outgoing.append((self._wire.due(), data))
        await self._wire.tell()

    async def receive(self) -> bytes:
        await self._wire.until(self._readable)
        if self._wire.broken or not self._incoming:
            raise StreamClosed("the wire is closed")
        due, data = self._incoming.popleft()
        await self._wire.tell()
        late = due - asyncio.get_running_loop().time()
        if late > 0:
            await asyncio.sleep(late)
        return data

    async def close(self) -> None:
        """Close the connection. Like a WebSocket, wait a moment for the other end's answer."""
        task = asyncio.current_task()
        assert task is None or not task.cancelling(), "Python 3.11.2 would not raise TimeoutError"
        self._wire.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._wire.until(lambda: not self._wire.silent)

    def _readable(self) -> bool:
        return self._wire.broken or (
            not self._wire.silent and (self._wire.closed or bool(self._incoming))
        )
