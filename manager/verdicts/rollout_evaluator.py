"""Gives the verdict on a change of services, from their tasks, their failures and their routes."""

import asyncio
import datetime as dt
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from common.clock import Clock
from common.model.task import Task
from common.readiness_verdict import Verdict, VerdictState
from manager.store.store import Store, View
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.progress import ProgressState, ServiceProgress, is_scaled_to_zero

POLL_S = 0.1
# The pause after a look, for each task that it has read. So large services are checked less often.
PAUSE_PER_TASK = dt.timedelta(microseconds=300)

ProgressByService = Mapping[str, ServiceProgress]  # by the name of the service


class RouteChecker(Protocol):
    """See `manager/verdicts/route_checks.py`."""

    def verdict(self, key: str, service_ids: Collection[str]) -> Verdict: ...
    def forget(self, key: str) -> None: ...


class VerdictResult(NamedTuple):
    """A verdict, and the task whose log may say more."""

    state: VerdictState
    reason: str = ""
    task: Task | None = None


class RolloutEvaluator:
    """Follows one change. Without `routes`, only tasks count."""

    def __init__(self, routes: RouteChecker | None, tracker: FailureTracker, key: str = "") -> None:
        self._routes = routes
        self._tracker = tracker
        self._key = key or f"judge {id(self)}"

    def evaluate(self, found: ProgressByService, now: dt.datetime) -> VerdictResult:
        for name, one in found.items():
            if one.state is ProgressState.FAILED:
                return VerdictResult(VerdictState.FAILED, f"{name}: {one.reason}", one.task)
        if failure := self._tracker.observe(found.values(), now):
            return VerdictResult(VerdictState.FAILED, *failure)
        if any(one.verdict is VerdictState.WAITING for one in found.values()):
            return VerdictResult(VerdictState.WAITING)
        ready = filter(None, (one.service for one in found.values() if one.is_ready))
        ids = [one.id for one in ready if not (one.spec.mode.is_job or is_scaled_to_zero(one))]
        routes = Verdict(VerdictState.READY)
        if ids and self._routes is not None:
            routes = self._routes.verdict(self._key, ids)
        doubts = [
            f"{name}: {one.reason}"
            for name, one in found.items()
            if one.state is ProgressState.UNVERIFIED
        ]
        if doubts and routes.state in (VerdictState.READY, VerdictState.UNVERIFIED):
            return VerdictResult(VerdictState.UNVERIFIED, doubts[0])
        return (
            VerdictResult(VerdictState.READY)
            if routes.state is VerdictState.READY
            else VerdictResult(*routes)
        )

    def close(self) -> None:
        if self._routes is not None:
            self._routes.forget(self._key)

    async def stream_verdicts(
        self, store: Store, clock: Clock, read: Callable[[View, dt.datetime], ProgressByService]
    ) -> AsyncGenerator[tuple[VerdictResult, ProgressByService], None]:
        """Yield the result of each look, up to the first one that is not WAITING."""
        try:
            while True:
                now = clock.now()
                found = read(store.view(), now)
                result = self.evaluate(found, now)
                yield result, found
                if result.state is not VerdictState.WAITING:
                    return
                await asyncio.sleep(max(POLL_S, poll_interval(found).total_seconds()))
        finally:
            self.close()


def poll_interval(found: ProgressByService) -> dt.timedelta:
    return PAUSE_PER_TASK * sum(len(one.tasks) + 1 for one in found.values())
