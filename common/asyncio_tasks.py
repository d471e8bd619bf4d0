"""Helpers to cancel asyncio tasks, and to run work that must not be cancelled halfway."""

import asyncio
import contextlib
import contextvars
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

# Cancel a task again if it still runs after this many seconds. A second cancellation interrupts the
# task's clean-up, so there must be enough time to close files on a slow disk.
_AGAIN_S = 2.0


async def cancel_and_wait(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel `tasks`, and wait until all of them are done. Ignore their errors.

    Before Python 3.13, a TaskGroup can continue to run after a cancellation, if one of its tasks
    fails at the same moment. So a task that does not end soon is cancelled again.
    """
    left = {task for task in tasks if not task.done()}
    for task in tasks:
        # The caller may be cancelled before a task has ended, so a callback reads the error.
        if task in left:
            task.add_done_callback(_ignore_error)
        else:
            _ignore_error(task)
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=_AGAIN_S)


def _ignore_error(task: "asyncio.Task[Any]") -> None:
    if not task.cancelled():
        task.exception()  # read the error; otherwise, asyncio logs that nobody has read it


@contextlib.asynccontextmanager
async def race(
    work: Coroutine[Any, Any, T],
    rival: "Coroutine[Any, Any, object] | asyncio.Task[Any]",
    *,
    timeout_s: float | None = None,
    cancel_once: bool = False,
    name: str | None = None,
) -> AsyncIterator[tuple["asyncio.Task[T]", "asyncio.Task[Any]"]]:
    """Run `work` until it ends, `rival` ends, or `timeout_s` is over. Then yield both tasks.

    The end of the block cancels what still runs, as `cancel_and_wait` does. With `cancel_once`, a
    clean-up is never interrupted, however long it takes. A `rival` that already is a task belongs
    to the caller, and is not cancelled. `name` is the name of the new tasks.
    """
    loop = asyncio.get_running_loop()
    working = loop.create_task(work, name=name)
    own: list[asyncio.Task[Any]] = [working]
    if not isinstance(rival, asyncio.Task):
        rival = loop.create_task(rival, name=name)
        own.append(rival)
    try:
        await asyncio.wait([working, rival], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        yield working, rival
    finally:
        if cancel_once:
            for task in own:
                task.cancel()
            await asyncio.gather(*own, return_exceptions=True)
        else:
            await cancel_and_wait(*own)


async def read_in_thread(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run the blocking function `work`, which changes no shared state, in a thread.

    A cancelled caller returns at once, and the thread runs on. So work that writes needs
    `run_in_thread_shielded`: it would race the caller's clean-up.
    """
    return await asyncio.to_thread(work, *args, **kwargs)  # noqa: TID251


async def run_in_thread_shielded(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run the blocking function `work` in a thread, and wait for its end.

    If the caller is cancelled, this function still waits, and then raises CancelledError.

    Use this function if `work` has data or a lock that other code must not use before `work` has
    ended.
    """
    call = functools.partial(work, *args, **kwargs)
    running = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, call)
    cancelled = False
    while not running.done():
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError:
            cancelled = True
    if cancelled:
        running.exception()  # read the error; otherwise, asyncio logs that nobody has read it
        raise asyncio.CancelledError
    return running.result()


def run_in_own_thread(work: Callable[[], T]) -> "asyncio.Future[T]":
    """Start the blocking function `work` in a new thread, and return a future for its result.

    Use this function for work that can take very long or never end. With `read_in_thread`, such
    work would block one of the few threads that all callers share.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def tell(result: T | None, error: BaseException | None) -> None:
        if future.cancelled():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)  # type: ignore[arg-type]

    def run() -> None:
        result: T | None = None
        failure: BaseException | None = None
        try:
            result = work()
        except BaseException as error:  # noqa: BLE001  the future raises it
            failure = error
        # RuntimeError: the event loop has been closed, so nobody waits for the result
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(tell, result, failure)

    threading.Thread(target=run, name="alone", daemon=True).start()
    return future


async def run_as_task(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run `coroutine` in a new asyncio task, which is cancelled together with the caller.

    The caller goes on only after the task has ended, however often it is cancelled.

    Use this function in a loop that starts a TaskGroup again after a failure. Before Python 3.13, a
    TaskGroup that fails can swallow a cancellation of the asyncio task in which it runs, and the
    loop would continue. If the TaskGroup runs in a new asyncio task, the caller is still cancelled.

    Python 3.11.2 (Debian 12) can also report a timeout in `coroutine` as a cancellation. So if the
    new task ends as cancelled, but the caller was not cancelled, TimeoutError is raised.
    """
    task = asyncio.get_running_loop().create_task(coroutine)
    try:
        await asyncio.wait([task])
        if task.cancelled():
            raise TimeoutError("a timeout that Python reported as a cancellation")
        return task.result()
    finally:
        # If the task still runs, the caller's first cancellation is raised after this block.
        task.add_done_callback(_ignore_error)
        _cancel_until_done(task)
        while not task.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([task])


def _cancel_until_done(task: "asyncio.Task[Any]") -> None:
    if task.cancel():
        again = task.get_loop().call_later(_AGAIN_S, _cancel_until_done, task)
        task.add_done_callback(lambda _: again.cancel())


async def gather_or_cancel(
    coroutines: Iterable[Coroutine[Any, Any, None]], name: str | None = None
) -> None:
    """Run all `coroutines` at the same time, and wait until they have ended.

    If one of them fails, the others are cancelled, and its error is raised. `name` is the name of
    the asyncio tasks.
    """

    async def run() -> None:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine, name=name)

    try:
        await run_as_task(run())
    except BaseExceptionGroup as errors:
        raise first_error(errors) from None


def first_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first error in `group` that is not itself a group."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
