"""Keeps the last hour of the proxies' counts of requests, in the leader's memory. Does no I/O."""

import datetime as dt
from collections import Counter, deque
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from common.protocol.usage_history import RouteTraffic

STEP = dt.timedelta(seconds=10)
KEPT = dt.timedelta(hours=1)
# Errors last if there are enough of them within `WINDOW`, in several steps, and some are `RECENT`.
WINDOW, RECENT = dt.timedelta(minutes=2), 2 * STEP
ERRORS_MIN, SHARE_MIN, STEPS_MIN = 10, 0.1, 3
_WELL_KNOWN = 100  # so many requests show a route's usual share of errors
_JUMP_MIN = 0.02


class TrafficSample(NamedTuple):
    """The requests for a route from `at` on. `errors` have a status of 500 or more."""

    at: dt.datetime
    requests: int
    errors: int


class TrafficHistory:
    def __init__(self) -> None:
        self.samples: dict[str, deque[TrafficSample]] = {}  # by route; without idle steps
        self._counters: dict[str, dict[str, RouteTraffic]] = {}  # by node and route
        self._read_at: dt.datetime | None = None
        self._verified: dict[str, dt.datetime] = {}

    def record(
        self, counters: Mapping[str, Sequence[RouteTraffic]], routes: Set[str], now: dt.datetime
    ) -> None:
        """Add a step from the counters of each node. Forget all but `routes`."""
        requests, errors = Counter[str](), Counter[str]()
        for node, found in counters.items():
            for new in found:
                old = self._counters.get(node, {}).get(new.route)
                # A reload resets the counters.
                if old and 0 <= new.errors - old.errors <= new.requests - old.requests:
                    requests[new.route] += new.requests - old.requests
                    errors[new.route] += new.errors - old.errors
        self.samples = {name: self.samples.get(name, deque()) for name in routes}
        self._verified = {name: at for name, at in self._verified.items() if name in routes}
        for name, samples in self.samples.items():
            if requests[name]:
                samples.append(TrafficSample(self._read_at or now, requests[name], errors[name]))
            while samples and abs(now - samples[0].at) > KEPT:
                samples.popleft()
        self._counters = {id: {one.route: one for one in found} for id, found in counters.items()}
        self._read_at = now

    def mark_verified(self, route: str) -> None:
        """Note that a change has ended well. The errors so far are not held against its result."""
        if self._read_at is not None:
            self._verified[route] = self._read_at

    def persistent_errors(
        self, route: str, since: dt.datetime, now: dt.datetime, share: float = SHARE_MIN
    ) -> TrafficSample | None:
        """Return the sums from the first bad step after `since` on, if the errors last at `now`."""
        since = max(since, now - WINDOW, self._verified.get(route, since))
        steps = [step for step in self.samples.get(route, ()) if since < step.at <= now]
        bad = [step.at for step in steps if step.errors >= share * step.requests]
        if len(bad) < STEPS_MIN or now - (bad[-1] + STEP) > RECENT:
            return None
        if sum(step.requests for step in steps if step.at > bad[-1]) >= ERRORS_MIN / share:
            return None  # a busy route shows its recovery sooner
        total = self.total(route, bad[0], now)
        return total if total.errors >= max(ERRORS_MIN, share * total.requests) else None

    def total(self, route: str, start: dt.datetime, end: dt.datetime) -> TrafficSample:
        """Return the sums of the steps that have begun from `start` to `end`."""
        steps = [step for step in self.samples.get(route, ()) if start <= step.at <= end]
        requests = sum(step.requests for step in steps)
        return TrafficSample(start, requests, sum(step.errors for step in steps))


def jump_share(before: TrafficSample) -> float:
    """Return the share of errors that is clearly more than in `before`."""
    usual = before.errors / max(before.requests, 1)
    if before.requests < _WELL_KNOWN:
        return 2 * usual + SHARE_MIN
    return 2 * usual + _JUMP_MIN
