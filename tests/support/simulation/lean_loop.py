"""Does the work of asyncio's event loop in fewer steps, without its debug mode.

A simulated cluster runs hundreds of tiny callbacks in each virtual second, so the loop's own work
counts. Callbacks run in the same order as on asyncio's loop, also timers that are due together.
"""

import asyncio
import heapq
import math
from asyncio import base_events
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any


class _DueTime(float):
    """An entry of the heap of timers. Unlike timers, floats are compared without a Python call."""

    __slots__ = ("timer",)


class LeanLoop(asyncio.SelectorEventLoop):
    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = self._new_handle(asyncio.Handle, callback, args, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self._add_timer(self.time() + delay, callback, args, context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self._add_timer(when, callback, args, context)

    def _add_timer(
        self, when: float, callback: object, args: object, context: Context | None
    ) -> asyncio.TimerHandle:
        due = _DueTime(when)
        due.timer = timer = self._new_handle(asyncio.TimerHandle, callback, args, context)
        timer._when = when
        timer._scheduled = True
        heapq.heappush(self._scheduled, due)
        return timer

    def _new_handle(
        self, kind: type, callback: object, args: object, context: Context | None
    ) -> Any:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = object.__new__(kind)
        handle._callback = callback
        handle._args = args
        handle._context = copy_context() if context is None else context
        handle._loop = self
        handle._cancelled = False
        handle._repr = handle._source_traceback = None
        return handle

    def _run_once(self) -> None:
        ready = self._ready
        timers = self._scheduled
        if self._timer_cancelled_count:
            self._drop_cancelled_timers()
        timeout = None
        if ready or self._stopping:
            timeout = 0
        elif timers:
            timeout = min(max(0, timers[0] - self.time()), base_events.MAXIMUM_SELECT_TIMEOUT)
        if events := self._selector.select(timeout):
            self._process_events(events)
        # After 194 days, the resolution is too small to change the sum.
        now = self.time()
        end = max(now + self._clock_resolution, math.nextafter(now, math.inf))
        while timers and timers[0] < end:
            handle = heapq.heappop(timers).timer
            handle._scheduled = False
            ready.append(handle)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()
        handle = None  # or the traceback of an exception would keep it

    def _drop_cancelled_timers(self) -> None:
        timers = self._scheduled
        if base_events._MIN_SCHEDULED_TIMER_HANDLES < len(timers) < 2 * self._timer_cancelled_count:
            timers[:] = [due for due in timers if not due.timer._cancelled]
            heapq.heapify(timers)
            self._timer_cancelled_count = 0
        while timers and timers[0].timer._cancelled:
            heapq.heappop(timers)
            self._timer_cancelled_count -= 1
