"""A stream whose reader may pause for as long as it likes.

The kernel ends a connection between daemons if its data is not taken for some seconds, because the
other machine may have failed. So each end always reads, and confirms each message once it is used.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from common.asyncio_tasks import first_error, race
from common.wire.message_stream import Stream, StreamClosed

WINDOW = 16  # number of messages that may be sent before the first confirmation


class FlowControlledStream:
    """A Stream for messages that are not empty. An empty one is a confirmation."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._may_send = asyncio.Semaphore(WINDOW)
        self._received: asyncio.Queue[bytes] = asyncio.Queue(WINDOW + 1)  # b"": the end
        self._sending = asyncio.Lock()
        self._is_closed = False

    async def send(self, data: bytes) -> None:
        await self._may_send.acquire()
        if self._is_closed:
            self._may_send.release()
            raise StreamClosed("the other end closed the connection")
        async with self._sending:
            await self._stream.send(data)

    async def receive(self) -> bytes:
        """Return the next message. Those that came before the end are still returned after it."""
        if not (data := await self._received.get()):
            self._received.put_nowait(data)
            raise StreamClosed("the other end closed the connection")
        with contextlib.suppress(StreamClosed):
            async with self._sending:
                await self._stream.send(b"")
        return data

    async def close(self) -> None:
        await self._stream.close()

    async def wait_for_acks(self) -> None:
        """Wait until all sent messages are confirmed, or the connection ends.

        A close waits only a moment, and may drop what is still under way. Messages that arrive
        meanwhile are discarded, because the other end may not read before it has sent them.
        """

        async def confirmed() -> None:
            for _ in range(WINDOW):
                await self._may_send.acquire()

        async def discard() -> None:
            with contextlib.suppress(StreamClosed):
                while True:
                    await self.receive()

        async with race(confirmed(), discard()):
            pass

    async def read_loop(self) -> None:
        """Read until the connection ends, or the other end sends more than it may."""
        with contextlib.suppress(StreamClosed):
            while True:
                if not (data := await self._stream.receive()):
                    self._may_send.release()
                elif self._received.qsize() < WINDOW:
                    self._received.put_nowait(data)
                else:
                    break
        self._is_closed = True
        self._may_send.release()
        self._received.put_nowait(b"")


@contextlib.asynccontextmanager
async def with_flow_control(stream: Stream) -> AsyncIterator[Stream]:
    """Use `stream` as a FlowControlledStream. The other end has to do the same."""
    made = FlowControlledStream(stream)
    try:
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(made.read_loop(), name="paced stream")
            yield made
            await made.wait_for_acks()
            reader.cancel()
    except BaseExceptionGroup as errors:
        raise first_error(errors) from None
