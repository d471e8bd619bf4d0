"""A paced stream empties its connection while its reader pauses, and loses nothing at its end."""

import asyncio

import pytest

from common.wire.flow_control import WINDOW, with_flow_control
from common.wire.message_stream import StreamClosed
from tests.support.fakes.memory_stream import Wire


async def test_a_sender_waits_for_a_slow_reader_and_all_arrives_after_the_end() -> None:
    near, far = Wire().ends
    messages, sent = [b"%d" % number for number in range(3 * WINDOW)], []

    async def send() -> None:
        async with with_flow_control(near) as stream:
            for message in messages:
                await stream.send(message)
                sent.append(message)
        await near.close()

    async with asyncio.TaskGroup() as group, with_flow_control(far) as stream:
        group.create_task(send())
        received = []
        for _ in messages:
            await asyncio.sleep(60)
            assert len(sent) == min(len(received) + WINDOW, len(messages))
            received.append(await stream.receive())
        assert received == messages
        with pytest.raises(StreamClosed):
            await stream.receive()


async def test_a_waiting_sender_hears_of_the_end() -> None:
    near, far = Wire().ends
    async with with_flow_control(near) as stream:
        for _ in range(WINDOW):
            await stream.send(b"x")
        ends = await asyncio.gather(stream.send(b"x"), far.close(), return_exceptions=True)
        assert isinstance(ends[0], StreamClosed)


async def test_a_sender_ends_only_when_all_has_arrived() -> None:
    """A close may drop what is under way. The other end may read only after it has sent all."""
    wire = Wire()
    near, far = wire.ends

    async def send() -> None:
        async with with_flow_control(near) as stream:
            await stream.send(b"last")
        wire.cut()

    wire.silence(True)
    async with asyncio.TaskGroup() as group, with_flow_control(far) as stream:
        group.create_task(send())
        await asyncio.sleep(60)
        wire.silence(False)
        for _ in range(3 * WINDOW):
            await stream.send(b"unwanted")
        assert await stream.receive() == b"last"
