"""Checks that no error is lost where Python 3.11's TaskGroup would lose it."""

import asyncio
import contextlib
import gc
import threading

import pytest

from common.asyncio_tasks import cancel_and_wait, race, run_as_task, run_in_thread_shielded


class Lost(Exception):
    pass


async def fails_in_a_group(after: asyncio.Event) -> None:
    async def fail() -> None:
        await after.wait()
        raise Lost

    with contextlib.suppress(Lost):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        except ExceptionGroup:
            raise Lost from None


async def test_a_cancellation_is_not_lost_when_a_task_group_fails() -> None:
    after = asyncio.Event()

    async def again_and_again() -> None:
        while True:
            await run_as_task(fails_in_a_group(after))
            await asyncio.sleep(1)

    task = asyncio.get_running_loop().create_task(again_and_again())
    await asyncio.sleep(1)
    after.set()
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=100)
    assert task.cancelled()


async def test_a_failed_task_group_does_not_mark_its_caller_as_cancelled() -> None:
    after = asyncio.Event()
    after.set()
    await run_as_task(fails_in_a_group(after))
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_a_timeout_after_a_failed_task_group_is_a_timeout_error() -> None:
    """Python 3.11.2 reports such a timeout as a cancellation."""
    after = asyncio.Event()

    async def fails_and_then_waits() -> None:
        await fails_in_a_group(after)
        async with asyncio.timeout(1):
            await asyncio.sleep(1000)

    asyncio.get_running_loop().call_later(1, after.set)
    with pytest.raises(TimeoutError):
        await run_as_task(fails_and_then_waits())


async def test_cancel_and_wait_cancels_again_until_the_task_ends() -> None:
    async def deaf() -> None:
        for _ in range(3):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)

    task = asyncio.get_running_loop().create_task(deaf())
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert task.done()


@pytest.mark.real_time
async def test_a_thread_ends_before_its_cancelled_caller() -> None:
    begun, go_on, seen = threading.Event(), threading.Event(), list[str]()

    def work() -> None:
        begun.set()
        go_on.wait(10)
        seen.append("done")

    task = asyncio.get_running_loop().create_task(run_in_thread_shielded(work))
    await asyncio.to_thread(begun.wait, 10)  # noqa: TID251
    for _ in range(2):
        task.cancel()
        await asyncio.sleep(0)
    assert not task.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen == ["done"]


async def test_a_task_that_fails_after_a_second_cancellation_of_its_caller_is_not_logged() -> None:
    """A leader that is stopped is cancelled twice: it loses its leadership, and then it ends."""
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    began, cleaning, cleaned, ended = (asyncio.Event() for _ in range(4))

    async def lead() -> None:
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            cleaning.set()
            await cleaned.wait()
            asyncio.current_task().add_done_callback(lambda _: ended.set())
            raise Lost

    caller = asyncio.get_running_loop().create_task(run_as_task(lead()))
    await began.wait()
    caller.cancel()
    await cleaning.wait()
    caller.cancel()
    await asyncio.sleep(1)
    assert not caller.done()  # or the next term would begin during the clean-up of this one
    cleaned.set()
    await ended.wait()
    await asyncio.wait([caller])
    assert caller.cancelled()
    del caller
    gc.collect()
    assert logged == []


async def test_a_task_that_swallows_cancellations_ends_before_its_caller() -> None:
    swallowed = []

    async def deaf() -> None:
        for number in range(3):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            swallowed.append(number)

    caller = asyncio.get_running_loop().create_task(run_as_task(run_as_task(deaf())))
    await asyncio.sleep(1)
    await cancel_and_wait(caller)
    assert swallowed == [0, 1, 2]


async def answer() -> int:
    return 42


@pytest.mark.parametrize("cancel_once", [False, True])
async def test_the_loser_of_a_race_runs_until_the_block_ends(cancel_once: bool) -> None:
    async with race(answer(), asyncio.Event().wait(), cancel_once=cancel_once) as (work, rival):
        assert (work.result(), rival.done()) == (42, False)
    assert rival.cancelled()
    async with race(asyncio.Event().wait(), answer(), cancel_once=cancel_once) as (late, rival):
        assert (late.done(), rival.result()) == (False, 42)
    assert late.cancelled()


async def test_a_race_that_times_out_leaves_the_callers_own_task_running() -> None:
    own = asyncio.get_running_loop().create_task(asyncio.Event().wait())
    async with race(asyncio.Event().wait(), own, timeout_s=0) as (work, rival):
        assert (work.done(), rival) == (False, own)
    assert (work.cancelled(), own.done()) == (True, False)
    await cancel_and_wait(own)


@pytest.mark.parametrize("cancel_once", [False, True])
async def test_only_cancel_once_lets_a_slow_clean_up_finish(
    cancel_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("common.asyncio_tasks._AGAIN_S", 0)
    steps = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            for step in range(100):
                await asyncio.sleep(0)
                steps.append(step)

    async with race(work(), answer(), cancel_once=cancel_once):
        pass
    assert (len(steps) == 100) is cancel_once


async def test_a_cancelled_caller_ends_both_sides_of_its_race() -> None:
    before, started = asyncio.all_tasks(), asyncio.Event()

    async def work() -> None:
        started.set()
        await asyncio.Event().wait()

    async def caller() -> None:
        async with race(work(), asyncio.Event().wait()):
            pass

    calling = asyncio.get_running_loop().create_task(caller())
    await started.wait()
    await cancel_and_wait(calling)
    assert calling.cancelled()
    assert asyncio.all_tasks() == before
