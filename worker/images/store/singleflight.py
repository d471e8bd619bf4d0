"""Runs at most one operation per key at a time. Callers with the same key share its result."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Generic, TypeVar

T = TypeVar("T")
Report = Callable[[dict[str, Any]], None]


class _Flight(Generic[T]):
    def __init__(self) -> None:
        self.reports: list[Report] = []
        self.watchers: list[Callable[[], None]] = []
        self.task: asyncio.Task[T] | None = None
        self.given_up = False

    def report(self, item: dict[str, Any]) -> None:
        for report in tuple(self.reports):
            report(item)
        self.notify()

    def notify(self, _: object = None) -> None:
        for watcher in tuple(self.watchers):
            watcher()


class SingleFlight(Generic[T]):
    """The running operations. Each is cancelled when its last caller is cancelled."""

    def __init__(self) -> None:
        self._flights: dict[str, _Flight[T]] = {}
        self._news = asyncio.Event()  # set and replaced whenever an operation begins

    def __contains__(self, key: str) -> bool:
        return key in self._flights

    def __len__(self) -> int:
        return len(self._flights)

    async def run(
        self, key: str, work: Callable[[Report], Coroutine[Any, Any, T]], report: Report
    ) -> T:
        """Return the result of `work`, or of the running operation for this key.

        All callers get the later progress reports of the operation.
        """
        while (flight := self._flights.get(key)) is not None and flight.given_up:
            assert flight.task is not None
            # wait until the cancelled operation has ended, so that two never write the same file
            await asyncio.wait([flight.task])
        if flight is None:
            flight = self._flights[key] = _Flight()
            flight.task = asyncio.get_running_loop().create_task(
                work(flight.report), name=f"images: {key}"
            )
            flight.task.add_done_callback(partial(self._over, key))
            flight.task.add_done_callback(flight.notify)
            news, self._news = self._news, asyncio.Event()
            news.set()
        assert flight.task is not None
        flight.reports.append(report)
        try:
            return await asyncio.shield(flight.task)
        finally:
            flight.reports.remove(report)
            if not flight.reports and not flight.task.done():
                flight.given_up = True
                flight.task.cancel()
                await asyncio.gather(flight.task, return_exceptions=True)

    async def wait_until_started(self, key: str) -> None:
        """Wait until an operation for this key is running."""
        while key not in self._flights:
            await self._news.wait()

    @contextlib.contextmanager
    def watch(self, key: str, tell: Callable[[], None]) -> Iterator["asyncio.Task[T] | None"]:
        """Yield the running operation for this key, or None.

        `tell` is called after each report of the operation, and at its end. The operation is still
        cancelled when all callers of `run` are cancelled.
        """
        flight = self._flights.get(key)
        if flight is None:
            yield None
            return
        flight.watchers.append(tell)
        try:
            yield flight.task
        finally:
            flight.watchers.remove(tell)

    async def close(self) -> None:
        """Cancel all running operations."""
        tasks = [flight.task for flight in self._flights.values() if flight.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _over(self, key: str, task: "asyncio.Task[T]") -> None:
        del self._flights[key]
