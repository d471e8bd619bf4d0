"""Gives the verdict on a change of services, from their tasks, their setbacks and their routes."""

import asyncio
import datetime as dt
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from common.clock import Clock
from common.model.task import Task
from common.verdict import State, Verdict
from manager.store.store import Store, View
from manager.verdicts.progress import Progress, is_scaled_to_zero
from manager.verdicts.setbacks import Setbacks

POLL_S = 0.1
# The pause after a look, for each task that it has read. So large services are checked less often.
PAUSE_PER_TASK = dt.timedelta(microseconds=300)

Found = Mapping[str, Progress]  # by the name of the service


class Routes(Protocol):
    """See `manager/deployments/route_checks.py`."""

    def verdict(self, key: str, service_ids: Collection[str]) -> Verdict: ...
    def forget(self, key: str) -> None: ...


class Result(NamedTuple):
    """A verdict, and the task whose log may say more."""

    state: State
    reason: str = ""
    task: Task | None = None


class Judge:
    """Follows one change. Without `routes`, only tasks count."""

    def __init__(self, routes: Routes | None, setbacks: Setbacks, key: str = "") -> None:
        self._routes = routes
        self._setbacks = setbacks
        self._key = key or f"judge {id(self)}"

    def look(self, found: Found, now: dt.datetime) -> Result:
        for name, one in found.items():
            if one.failure:
                return Result(State.FAILED, f"{name}: {one.failure}", one.task)
        if failure := self._setbacks.look(found.values(), now):
            return Result(State.FAILED, *failure)
        if any(one.state is State.WAITING for one in found.values()):
            return Result(State.WAITING)
        ready = filter(None, (one.service for one in found.values() if one.is_ready))
        ids = [one.id for one in ready if not (one.spec.mode.is_job or is_scaled_to_zero(one))]
        routes = Verdict(State.READY)
        if ids and self._routes is not None:
            routes = self._routes.verdict(self._key, ids)
        doubts = [f"{name}: {one.doubt}" for name, one in found.items() if one.doubt]
        if doubts and routes.state in (State.READY, State.UNVERIFIED):
            return Result(State.UNVERIFIED, doubts[0])
        return Result(State.READY) if routes.state is State.READY else Result(*routes)

    def close(self) -> None:
        if self._routes is not None:
            self._routes.forget(self._key)

    async def follow(
        self, store: Store, clock: Clock, read: Callable[[View, dt.datetime], Found]
    ) -> AsyncGenerator[tuple[Result, Found], None]:
        """Yield the result of each look, up to the first one that is not WAITING."""
        try:
            while True:
                now = clock.now()
                found = read(store.view(), now)
                result = self.look(found, now)
                yield result, found
                if result.state is not State.WAITING:
                    return
                await asyncio.sleep(max(POLL_S, pause_after(found).total_seconds()))
        finally:
            self.close()


def pause_after(found: Found) -> dt.timedelta:
    return PAUSE_PER_TASK * sum(len(one.tasks) + 1 for one in found.values())
