"""Tests the thread that writes the Raft log."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from manager.raft.single_thread_executor import SingleThreadExecutor

pytestmark = pytest.mark.real_time


def run(executor: SingleThreadExecutor, function: Callable[[], object]) -> "asyncio.Future[object]":
    return asyncio.get_running_loop().run_in_executor(executor, function)


async def test_functions_run_in_order_in_a_single_thread() -> None:
    executor = SingleThreadExecutor("test")
    done: list[int] = []
    threads: list[str] = []

    def work(number: int) -> int:
        done.append(number)
        threads.append(threading.current_thread().name)
        return number * number

    results = await asyncio.gather(*(run(executor, lambda n=n: work(n)) for n in range(100)))
    assert done == list(range(100))
    assert results == [number * number for number in range(100)]
    assert set(threads) == {"test"}
    executor.shutdown()


async def test_an_error_goes_to_the_caller_and_the_thread_continues() -> None:
    executor = SingleThreadExecutor("test")
    with pytest.raises(ZeroDivisionError):
        await run(executor, lambda: 1 // 0)
    assert await run(executor, lambda: 7) == 7
    executor.shutdown()


async def test_cancelled_functions_still_run_before_the_shutdown() -> None:
    executor = SingleThreadExecutor("test")
    go_on = threading.Event()
    done: list[str] = []
    first = run(executor, go_on.wait)
    second = run(executor, lambda: done.append("second"))
    second.cancel()
    go_on.set()
    await asyncio.to_thread(executor.shutdown)  # noqa: TID251
    assert done == ["second"]
    assert await first
    assert second.cancelled()
    executor.shutdown()
