"""Provides a single-thread executor with less overhead per call than ThreadPoolExecutor.

ThreadPoolExecutor needs several locks and two futures for each call. Here, a queue passes the call
to the thread, and a callback on the event loop gets the result. For each write to the Raft log,
this saves each manager 40 of 110 microseconds of CPU time.
"""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

_Work = tuple[asyncio.AbstractEventLoop, "asyncio.Future[Any]", Callable[[], Any]]


class SingleThreadExecutor(Executor):
    """An executor for `loop.run_in_executor`.

    It runs all calls one after the other, in their order.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    # The event loop uses an asyncio future directly, without wrapping it.
    def submit(  # type: ignore[override]
        self, function: Callable[..., Any], /, *args: Any
    ) -> "asyncio.Future[Any]":
        if self._thread is None:
            # At exit, Python does not wait for a daemon thread. For the files that it writes, this
            # is like a crash.
            self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            self._thread.start()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        self._queue.put((loop, future, function if not args else lambda: function(*args)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Wait until all submitted calls are done, and end the thread."""
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            loop, future, function = work
            result = error = None
            try:
                result = function()
            except BaseException as raised:  # noqa: BLE001 - it belongs to whoever awaits the future
                error = raised
            # If the event loop is closed, nobody waits for the result.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(_complete, future, result, error)
            # Free the finished call and its result before waiting for the next call.
            del work, loop, future, function, result, error


def _complete(future: "asyncio.Future[Any]", result: object, error: BaseException | None) -> None:
    if future.done():
        return  # the caller was cancelled
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)
