"""Cancels a coroutine while a thread works for it."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any

import pytest

_CLEAN_UP_S = 0.2  # enough for a caller that does not wait for its thread to clean up


async def cancel_during(work: Coroutine[Any, Any, object], owner: object, name: str) -> None:
    """Cancel `work` at its first call of the blocking function `owner.name`, which is slow.

    Return when both have ended. Fail if `work` has ended first.
    """
    loop, real = asyncio.get_running_loop(), getattr(owner, name)
    begun, ended, may_go_on = asyncio.Event(), asyncio.Event(), threading.Event()

    def slow(*arguments: object) -> object:
        if begun.is_set():
            return real(*arguments)
        loop.call_soon_threadsafe(begun.set)
        may_go_on.wait(60)
        try:
            return real(*arguments)
        finally:
            loop.call_soon_threadsafe(ended.set)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, slow)
        task = loop.create_task(work)
        await asyncio.wait_for(begun.wait(), 20)
        task.cancel()
        early, _ = await asyncio.wait([task], timeout=_CLEAN_UP_S)
        may_go_on.set()
        await ended.wait()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert not early, f"{name} has outlived its caller"
