"""Provides an event loop in which hours of timers pass in milliseconds, always in the same order.

When every task waits, the clock jumps to the next timer. Code under test needs no clock parameter
for timeouts: the loop is the clock (`asyncio.get_running_loop().time()`).

It is for tests in memory. A test that waits for a socket, a process or a thread pool needs the
daemon's event loop: mark it with `@pytest.mark.real_time`. Functions given to `asyncio.to_thread`
are run at once and inline, so code that calls a short blocking function works here as well, and in
a fixed order. The clock stands still while a thread of `run_in_own_thread` works.
"""

import asyncio
import selectors
import threading
from collections.abc import Callable, Mapping
from typing import Any

import pytest
import uvloop

from tests.support.simulation.lean_loop import LeanLoop

# The clock stands still for so many pauses, and then runs again, so that timeouts end the wait for
# a thread. A limit in real time would expire whenever the whole process gets no CPU time.
HUNG_THREAD_PAUSES = 5000
_PAUSE_S = 0.001


class Deadlock(RuntimeError):
    """All tasks wait and no timer is set, so nothing can ever happen again."""


class VirtualTimeLoop(LeanLoop):
    """An event loop whose clock moves only when nothing else can run."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_NeverWaits(self))

    def time(self) -> float:
        return self.now

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Run `func` now, in this thread. Return a future that is already done."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - it belongs to whoever awaits the future
            future.set_exception(error)
        return future


class _NeverWaits(selectors.DefaultSelector):
    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self._loop = loop
        self._pauses = 0
        self._hung_at = dict.fromkeys(threading.enumerate(), 0)  # those of earlier tests

    def _has_working_thread(self) -> bool:
        for thread in threading.enumerate():
            if thread.name == "alone":
                hung_at = self._hung_at.setdefault(thread, self._pauses + HUNG_THREAD_PAUSES)
                if self._pauses < hung_at:
                    return True
        return False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        # Besides the event loop's own pipe, only real descriptors need a system call.
        ready = super().select(0) if len(self._fd_to_key) > 1 else []
        if ready or timeout == 0:
            return ready
        if self._has_working_thread():
            self._pauses += 1
            return super().select(_PAUSE_S)
        if self._loop._ready:  # a thread has ended since `timeout` was calculated
            return ready
        if timeout is None:
            raise Deadlock("deadlock: every task waits and no timer is set")
        self._loop.now += timeout
        return ready


def loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the event loops for tests in virtual time, for `pytest_asyncio_loop_factories`."""
    if marker := item.get_closest_marker("real_time"):
        return {"real": marker.kwargs.get("loop", uvloop.new_event_loop)}
    return {"virtual": VirtualTimeLoop}
