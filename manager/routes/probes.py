"""Keeps the newest result of a probe for each target, and shares the probes that are in flight."""

import asyncio
import contextlib
import dataclasses
import math
import random
from collections.abc import Awaitable, Callable, Container, Coroutine, Mapping
from typing import Any, Generic, TypeVar

R = TypeVar("R")

_AT_ONCE = 16  # for each caller, so that many hanging sites do not hold up another one's verdict
_QUEUE_S = 20.0

Probe = Callable[[], Awaitable[R]]
Spawn = Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]]


@dataclasses.dataclass(frozen=True, slots=True)
class Result(Generic[R]):
    """Times are those of the event loop. `failures` have come in a row, since `failing_since`."""

    value: R
    sent_at: float
    ended_at: float
    failures: int
    failing_since: float


@dataclasses.dataclass(frozen=True, slots=True)
class ProbeReadings(Generic[R]):
    """The probes of one kind as they were `at` a time of the event loop."""

    at: float
    results: Mapping[str, Result[R]]
    silent_s: Mapping[str, float]  # for how long a newer probe has been unanswered
    # The first failed probe since the last good one; kept while the service has no task.
    first_failures: Mapping[str, float]


@dataclasses.dataclass(eq=False, slots=True)
class _Flight(Generic[R]):
    task: "asyncio.Task[R | None]" = dataclasses.field(init=False)
    sent_at: float = math.inf  # until its turn has come


class SharedProbes(Generic[R]):
    """The probes of one kind, by the names of their targets."""

    def __init__(self, spawn: Spawn, is_failure: Callable[[R], bool]) -> None:
        self.results: dict[str, Result[R]] = {}
        self._first_failures: dict[str, float] = {}
        self._spawn = spawn
        self._is_failure = is_failure
        self._has_news = asyncio.Event()
        self._flights: dict[str, list[_Flight[R]]] = {}  # oldest first

    def start(
        self, probes: Mapping[str, Probe[R]], since: float = -math.inf
    ) -> dict[str, asyncio.Task[R | None]]:
        """Return a task for each target. A probe in flight is shared, unless sent before `since`.

        Do not cancel the tasks. One returns None if it did not get its turn in time.
        """
        places = asyncio.Semaphore(_AT_ONCE)
        # In random order, so that repeated calls reach all targets, even if there are thousands.
        for name in random.sample(list(probes), len(probes)):
            flights = self._flights.get(name, [])
            if not flights or flights[-1].sent_at < since:
                flight: _Flight[R] = _Flight()
                flight.task = self._spawn(self._run(name, flight, probes[name], places))
                self._flights[name] = [*flights, flight]
        return {name: self._flights[name][-1].task for name in probes}

    def read(self, *, with_silence: bool = False) -> ProbeReadings[R]:
        silent_s = {name: self.silent_s(name) for name in self._flights} if with_silence else {}
        return ProbeReadings(loop_time(), dict(self.results), silent_s, dict(self._first_failures))

    def silent_s(self, name: str) -> float:
        """Return for how long a probe that is newer than the result has been unanswered, or 0."""
        result = self.results.get(name)
        sent = [flight.sent_at for flight in self._flights.get(name, ())]
        newer = [at for at in sent if result is None or at >= result.sent_at]
        return max(loop_time() - min(newer, default=math.inf), 0)

    @property
    def has_failures(self) -> bool:
        """Whether the last probe of any target has failed."""
        return bool(self._first_failures)

    def has_failed(self, name: str) -> bool:
        """Whether the last probe of `name` has failed, even if its result is gone."""
        return name in self._first_failures

    async def wait_for_result(self) -> None:
        """Wait until the next result of any target is recorded."""
        self._has_news.clear()
        await self._has_news.wait()

    def keep_only(self, names: Container[str]) -> None:
        self.results = {name: result for name, result in self.results.items() if name in names}
        self._first_failures = {
            name: at for name, at in self._first_failures.items() if name in names
        }

    async def _run(
        self, name: str, flight: _Flight[R], probe: Probe[R], places: asyncio.Semaphore
    ) -> R | None:
        try:
            with contextlib.suppress(TimeoutError):
                queue_s = _QUEUE_S if places.locked() else None
                async with asyncio.timeout(queue_s) as limit, places:
                    limit.reschedule(None)
                    flight.sent_at = loop_time()
                    value = await probe()
                    self._record(name, value, flight.sent_at)
                    return value
            return None
        finally:
            self._flights[name].remove(flight)
            if not self._flights[name]:
                del self._flights[name]

    def _record(self, name: str, value: R, sent_at: float) -> None:
        last = self.results.get(name)
        if last is not None and last.sent_at > sent_at:
            return
        failures = 0
        failing_since = sent_at
        if self._is_failure(value):
            failures = 1
            if last is not None and last.failures:
                failures += last.failures
                failing_since = last.failing_since
            self._first_failures.setdefault(name, sent_at)
        else:
            self._first_failures.pop(name, None)
        self.results[name] = Result(value, sent_at, loop_time(), failures, failing_since)
        self._has_news.set()


def loop_time() -> float:
    return asyncio.get_running_loop().time()


async def ended_within(
    tasks: Mapping[str, asyncio.Task[R | None]], timeout_s: float
) -> dict[str, R | None]:
    """Return the values of those probes that end in time. The others go on."""
    if tasks:
        await asyncio.wait(tasks.values(), timeout=timeout_s)
    ended = {name: task for name, task in tasks.items() if task.done() and not task.cancelled()}
    return {name: task.result() for name, task in ended.items()}
