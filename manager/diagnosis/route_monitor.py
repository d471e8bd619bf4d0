"""Keeps the problems of routes for a console, which must not wait for the requests."""

import asyncio
import datetime as dt

from common.model.base import ZERO_TIME
from common.model.service import Service
from common.protocol.problem import Problem
from manager.diagnosis.checks import probe_routes
from manager.diagnosis.route_problems import traffic_problems
from manager.routes.traffic_history import TrafficHistory
from manager.store.view import View

PAUSE = dt.timedelta(seconds=30)  # each try sends requests to the users' programs
PAUSE_AFTER_PROBLEM = dt.timedelta(seconds=5)


class RouteMonitor:
    """Tries the routes in the background, at intervals and when their services have changed."""

    def __init__(self, own_id: str, traffic: TrafficHistory | None = None) -> None:
        self._traffic = traffic or TrafficHistory()
        self._own_id = own_id
        self._found: list[Problem] = []
        self._tried: dict[str, int] = {}  # service id -> its version at the last finished try
        self._trying: dict[str, int] = {}
        self._task: asyncio.Task[list[Problem]] | None = None
        self._began = ZERO_TIME
        self.has_untried = False  # whether some service with routes has no result yet

    def problems(self, view: View, whole: View, now: dt.datetime) -> list[Problem]:
        """Return the last results for the routes in `view`. Begin the next try if it is due."""
        if self._task is not None and self._task.done():
            self._found, self._tried, self._task = self._task.result(), self._trying, None
        routed = view.find(Service, routed=True)
        versions = {service.id: service.version.index for service in routed}
        is_due = abs(now - self._began) >= (PAUSE_AFTER_PROBLEM if self._found else PAUSE)
        if self._task is None and (is_due or versions != self._tried):
            requests = probe_routes(whole, routed, self._own_id)
            self._task = asyncio.create_task(requests)  # noqa: TID251  # `result` raises its error
            self._trying, self._began = versions, now
        self.has_untried = not versions.keys() <= self._tried.keys()
        return [*self._found, *traffic_problems(view, routed, self._traffic, self._found, now)]

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
