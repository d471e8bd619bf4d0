"""Keeps the last hour of the proxies' counts of requests, in the leader's memory. Does no I/O."""

import copy
import datetime as dt
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from common.protocol.usage_history import RouteTraffic

STEP = dt.timedelta(seconds=10)
KEPT = dt.timedelta(hours=1)
# Errors last if there are enough of them within `WINDOW`, in several steps, and some are `RECENT`.
WINDOW, RECENT = dt.timedelta(minutes=2), 2 * STEP
ERRORS_MIN, SHARE_MIN, STEPS_MIN = 10, 0.1, 3
_WELL_KNOWN = 100  # so many requests show a route's usual share of errors
_JUMP_MIN = 0.02
SHOWN = dt.timedelta(minutes=5)  # the period of the figures in `shoal route ls`
# A route is slow if its requests take `SLOWER` times as long as usual, and `SLOWER_S` more.
SLOWER = 3
SLOWER_S = 0.5
_MOVING_MEAN = 512  # the length of HAProxy's moving means, although its manual says 1,024
# HAProxy rounds its mean to milliseconds, which can shift the time of a step by half a second.
# These errors cancel out over several steps, so a mean needs this many requests.
_MEAN_MIN = 20


class TrafficSample(NamedTuple):
    """The requests for a route from `at` on. `errors` have a status of 500 or more."""

    at: dt.datetime
    requests: int
    errors: int
    waited_s: float = 0  # the sum of their latencies; see `_MEAN_MIN`

    @property
    def latency_s(self) -> float:
        return max(self.waited_s, 0) / max(self.requests, 1)


class Slowdown(NamedTuple):
    recent: TrafficSample
    usual_s: float


class TrafficHistory:
    def __init__(self) -> None:
        self.samples: dict[str, tuple[TrafficSample, ...]] = {}  # by route; without idle steps
        self._counters: dict[str, dict[str, RouteTraffic]] = {}  # by node and route
        self._read_at: dt.datetime | None = None
        self._verified: dict[str, dt.datetime] = {}

    def copy(self) -> "TrafficHistory":
        """Return a history that later steps do not change. `record` replaces what it changes."""
        copied = copy.copy(self)
        copied._verified = dict(self._verified)
        return copied

    def record(
        self, counters: Mapping[str, Sequence[RouteTraffic]], routes: Set[str], now: dt.datetime
    ) -> None:
        """Add a step from the counters of each node. Forget all but `routes`."""
        requests, errors = Counter[str](), Counter[str]()
        waited_s = defaultdict[str, float](float)
        for node, found in counters.items():
            for new in found:
                old = self._counters.get(node, {}).get(new.route)
                # A reload resets the counters.
                if old and 0 <= new.errors - old.errors <= new.requests - old.requests:
                    requests[new.route] += new.requests - old.requests
                    errors[new.route] += new.errors - old.errors
                    waited_s[new.route] += waited_between(old, new)
        self.samples = {name: self.samples.get(name, ()) for name in routes}
        self._verified = {name: at for name, at in self._verified.items() if name in routes}
        for name in routes:
            samples = self.samples[name]
            if requests[name]:
                start = self._read_at or now
                samples += (TrafficSample(start, requests[name], errors[name], waited_s[name]),)
            while samples and abs(now - samples[0].at) > KEPT:
                samples = samples[1:]
            self.samples[name] = samples
        self._counters = {id: {one.route: one for one in found} for id, found in counters.items()}
        self._read_at = now

    def mark_verified(self, route: str) -> None:
        """Let the errors so far not count against the route, as after a change that ended well."""
        if self._read_at is not None:
            self._verified[route] = self._read_at

    def persistent_errors(
        self,
        route: str,
        since: dt.datetime,
        now: dt.datetime,
        share: float = SHARE_MIN,
        *,
        errors_min: int = ERRORS_MIN,
        steps_min: int = STEPS_MIN,
    ) -> TrafficSample | None:
        """Return the sums from the first bad step after `since` on, if the errors last at `now`."""
        since = max(since, now - WINDOW, self._verified.get(route, since))
        steps = [step for step in self.samples.get(route, ()) if since < step.at <= now]
        bad = [step.at for step in steps if step.errors >= share * step.requests]
        if len(bad) < steps_min or now - (bad[-1] + STEP) > RECENT:
            return None
        if sum(step.requests for step in steps if step.at > bad[-1]) >= errors_min / share:
            return None  # a busy route shows its recovery sooner
        total = self.total(route, bad[0], now)
        return total if total.errors >= max(errors_min, share * total.requests) else None

    def total(self, route: str, start: dt.datetime, end: dt.datetime) -> TrafficSample:
        """Return the sums of the steps that have begun from `start` to `end`."""
        steps = [step for step in self.samples.get(route, ()) if start <= step.at <= end]
        return _sum(start, steps)

    def recent_latency_s(self, route: str, now: dt.datetime) -> float:
        """Return the mean latency within `SHOWN`. With few requests, earlier ones count, too."""
        recent = self.total(route, now - SHOWN, now)
        if recent.requests >= _WELL_KNOWN:
            return recent.latency_s
        for group in _groups(reversed(self.samples.get(route, ())), _WELL_KNOWN):
            return group.latency_s
        proxies = [routes[route] for routes in self._counters.values() if route in routes]
        requests = sum(proxy.requests for proxy in proxies)
        return sum(proxy.latency_s * proxy.requests for proxy in proxies) / max(requests, 1)

    def slowdown(self, route: str, now: dt.datetime) -> Slowdown | None:
        """Compare the last `WINDOW` with the time before. Return None unless it is much slower.

        Long polls and uploads raise the mean, too, so this alone does not show a fault.
        """
        steps = self.samples.get(route, ())
        earlier = [step for step in steps if step.at <= now - WINDOW]
        if sum(step.requests for step in earlier) < _WELL_KNOWN:
            return None
        # The median stays the same for a while, although the slow steps join the earlier ones.
        usual_s = statistics.median_low(group.latency_s for group in _groups(earlier, _MEAN_MIN))
        limit_s = max(SLOWER * usual_s, usual_s + SLOWER_S)
        slow = [step.at for step in steps if step.at > now - WINDOW and step.latency_s >= limit_s]
        if len(slow) < STEPS_MIN:
            return None
        recent = self.total(route, slow[0], now)
        if recent.requests < _MEAN_MIN or recent.latency_s < limit_s:
            return None
        return Slowdown(recent, usual_s)


def waited_between(old: RouteTraffic, new: RouteTraffic) -> float:
    """Return the sum of the latencies of the requests between two readings of a proxy.

    HAProxy shows only a mean. That is exact for its first requests. After those, each request
    shrinks the weight of all earlier ones, so on a quiet route the mean lags by many minutes.
    """
    count = new.requests - old.requests
    if not count:
        return 0
    exact = min(max(_MOVING_MEAN - old.requests, 0), count)
    kept = (1 - 1 / _MOVING_MEAN) ** (count - exact)
    old_sum = old.latency_s * min(old.requests, _MOVING_MEAN)
    new_sum = new.latency_s * min(new.requests, _MOVING_MEAN)
    weight = kept * exact + (1 - kept) * _MOVING_MEAN
    return count * (new_sum - kept * old_sum) / weight


def _sum(start: dt.datetime, steps: Sequence[TrafficSample]) -> TrafficSample:
    return TrafficSample(
        at=start,
        requests=sum(step.requests for step in steps),
        errors=sum(step.errors for step in steps),
        waited_s=sum(step.waited_s for step in steps),
    )


def _groups(steps: Iterable[TrafficSample], requests_min: int) -> Iterator[TrafficSample]:
    """Yield the sums of consecutive steps, each with enough requests. The rest is left out."""
    group: list[TrafficSample] = []
    requests = 0
    for step in steps:
        group.append(step)
        requests += step.requests
        if requests >= requests_min:
            yield _sum(group[0].at, group)
            group = []
            requests = 0


def jump_share(before: TrafficSample) -> float:
    """Return the share of errors that is clearly more than in `before`."""
    usual = before.errors / max(before.requests, 1)
    if before.requests < _WELL_KNOWN:
        return 2 * usual + SHARE_MIN
    return 2 * usual + _JUMP_MIN
