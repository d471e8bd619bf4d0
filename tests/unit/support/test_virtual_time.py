import asyncio
import random
import threading

import pytest

from common.asyncio_tasks import run_in_own_thread
from tests.support.simulation import virtual_time
from tests.support.simulation.lean_loop import LeanLoop
from tests.support.simulation.virtual_time import Deadlock, VirtualTimeLoop


async def test_an_hour_of_sleep_passes_at_once() -> None:
    """In real time, pytest's time limit would end this test."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    began = loop.time()
    await asyncio.sleep(3600)
    assert loop.time() - began == pytest.approx(3600)


async def test_timers_run_in_the_order_of_their_times() -> None:
    seen: list[float] = []

    async def note(delay: float) -> None:
        await asyncio.sleep(delay)
        seen.append(delay)

    async with asyncio.TaskGroup() as group:
        for delay in (3.0, 1.0, 2.0):
            group.create_task(note(delay))
    assert seen == [1.0, 2.0, 3.0]


async def test_to_thread_runs_inline_and_passes_on_errors() -> None:
    assert await asyncio.to_thread(sum, [1, 2]) == 3  # noqa: TID251
    with pytest.raises(ZeroDivisionError):
        await asyncio.to_thread(divmod, 1, 0)  # noqa: TID251


def test_waiting_forever_is_reported_as_a_deadlock() -> None:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner, pytest.raises(Deadlock):
        runner.run(asyncio.Event().wait())


@pytest.mark.real_time
async def test_tests_marked_real_time_have_the_ordinary_loop() -> None:
    assert not isinstance(asyncio.get_running_loop(), VirtualTimeLoop)


async def test_no_timeout_expires_while_a_thread_works():
    async with asyncio.timeout(60):
        await run_in_own_thread(lambda: threading.Event().wait(0.05))
    assert asyncio.get_running_loop().time() == 0


async def test_a_thread_that_hangs_meets_its_timeout(monkeypatch):
    monkeypatch.setattr(virtual_time, "HUNG_THREAD_PAUSES", 10)
    released = threading.Event()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run_in_own_thread(released.wait), 60)
    released.set()


def test_callbacks_run_in_the_order_of_asyncios_own_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play() -> list[tuple[int, float]]:
        loop = asyncio.get_running_loop()
        rng = random.Random(1)
        calls = []

        def note(number: int) -> None:
            calls.append((number, loop.time()))

        for cancelled in (10, 190, 0, 150):
            timers = [loop.call_later(rng.randrange(6), note, number) for number in range(200)]
            loop.call_soon(note, -1)
            loop.call_at(3, note, -2)
            for timer in rng.sample(timers, cancelled):
                timer.cancel()
            await asyncio.sleep(3)
        return calls

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        lean = runner.run(play())
    for method in ("call_soon", "call_later", "call_at", "_run_once"):
        monkeypatch.delattr(LeanLoop, method)
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(play()) == lean
