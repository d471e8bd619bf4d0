"""Tests the client's end of a connection between managers."""

import asyncio
import gc

import pytest

from common.wire.frames import FrameSender


async def test_a_connection_that_breaks_after_it_was_given_up_logs_nothing() -> None:
    logged: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    FrameSender("/raft").connection_lost(None)
    await asyncio.sleep(0)
    gc.collect()
    assert logged == []


async def test_a_caller_that_waits_hears_that_the_connection_broke() -> None:
    sender = FrameSender("/raft")
    sender.connection_lost(None)
    with pytest.raises(ConnectionResetError):
        await sender.opened
