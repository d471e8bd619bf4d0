"""Feeds the history with the means of simulated proxies, and reads latencies and warnings."""

import datetime as dt
import math
import random
from collections.abc import Callable

import pytest

from common.protocol.usage_history import RouteTraffic
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.route_problems import slowness_problems
from manager.routes.monitor import RouteMonitor
from manager.routes.probes import Result, loop_time
from manager.routes.readings import read_routes
from manager.routes.traffic_history import STEP, TrafficHistory
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

ROUTE = "a.test"


class Proxy:
    """Counts with HAProxy's integers, which it rounds up."""

    def __init__(self) -> None:
        self.requests = 0
        self._sum_ms = 0

    def serve(self, latency_s: float) -> None:
        self.requests += 1
        if self.requests > 512:
            self._sum_ms -= math.ceil(self._sum_ms / 512)
        self._sum_ms += int(latency_s * 1000)

    def counters(self) -> RouteTraffic:
        mean_ms = math.ceil(self._sum_ms / min(self.requests or 1, 512))
        return RouteTraffic(route=ROUTE, requests=self.requests, errors=0, latency_s=mean_ms / 1000)


class Site:
    def __init__(self, seed: int = 0, earlier_requests: int = 0) -> None:
        self.random = random.Random(seed)
        self.history = TrafficHistory()
        self.now = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
        self.proxies = {name: Proxy() for name in ("m1", "m2", "m3")}
        for proxy in self.proxies.values():
            for _ in range(earlier_requests):
                proxy.serve(0.1)
        self.run(1, 0, float)

    def run(self, steps: int, requests_per_step: int, latency_s: Callable[[], float]) -> None:
        for _ in range(steps):
            for _ in range(requests_per_step):
                self.random.choice(list(self.proxies.values())).serve(latency_s())
            self.now += STEP
            counters = {name: [proxy.counters()] for name, proxy in self.proxies.items()}
            self.history.record(counters, {ROUTE}, self.now)

    def around(self, mean_s: float) -> Callable[[], float]:
        return lambda: mean_s * self.random.uniform(0.5, 1.5)


@pytest.mark.parametrize("earlier_requests", [0, 450, 2000])
@pytest.mark.parametrize("requests_per_step", [4, 30, 200])
def test_a_slowdown_shows_soon_and_ends_soon(earlier_requests, requests_per_step) -> None:
    site = Site(requests_per_step, earlier_requests)
    for _ in range(60):
        site.run(1, requests_per_step, site.around(0.1))
        assert site.history.slowdown(ROUTE, site.now) is None
    assert site.history.recent_latency_s(ROUTE, site.now) == pytest.approx(0.1, abs=0.02)
    site.run(6, requests_per_step, site.around(2))
    slowdown = site.history.slowdown(ROUTE, site.now)
    assert slowdown.recent.latency_s == pytest.approx(2, rel=0.2)
    assert slowdown.usual_s == pytest.approx(0.1, abs=0.04)
    site.run(30, requests_per_step, site.around(2))
    assert site.history.slowdown(ROUTE, site.now)
    site.run(12, requests_per_step, site.around(0.1))
    assert site.history.slowdown(ROUTE, site.now) is None


@pytest.mark.parametrize(
    ("usual_s", "steps", "requests_per_step", "latency_s"),
    [
        pytest.param(0.1, 12, 1, 5, id="few requests"),
        pytest.param(0.1, 2, 50, 5, id="a hiccup"),
        pytest.param(0.01, 12, 50, 0.3, id="still quick"),
        pytest.param(2, 12, 50, 4, id="always slow"),
    ],
)
def test_what_is_no_slowdown(usual_s, steps, requests_per_step, latency_s) -> None:
    site = Site()
    site.run(60, 10, site.around(usual_s))
    site.run(steps, requests_per_step, site.around(latency_s))
    assert site.history.slowdown(ROUTE, site.now) is None


def test_a_new_leader_shows_the_mean_of_the_proxies() -> None:
    site = Site(earlier_requests=600)
    site.run(1, 1, site.around(0.1))
    assert site.history.recent_latency_s(ROUTE, site.now) == pytest.approx(0.1, abs=0.002)


@pytest.mark.parametrize(
    ("check", "check_s", "texts"),
    [
        pytest.param("", 1.3, ["has become much slower at a.test"], id="all pages wait"),
        pytest.param("", 0.1, [], id="long polls have begun"),
        pytest.param("/health", 0.1, ["has become much slower at a.test"], id="no visitor's page"),
        pytest.param("off", 0.1, ["has become much slower at a.test"], id="no check"),
    ],
)
async def test_why_warns_unless_the_first_page_is_quick(check, check_s, texts) -> None:
    site = Site()
    site.run(60, 10, site.around(0.1))
    site.run(6, 10, site.around(3))
    store = memory_store()
    monitor = RouteMonitor(store, LoopClock(), "m1")
    monitor.traffic = site.history
    monitor.pages.results[ROUTE] = Result(None, loop_time() - check_s, loop_time(), 0, 0)
    labels = {"shoal.route": f"{ROUTE}:80"}
    if check:
        labels["shoal.route.check"] = check
    service = build.service("web", labels=labels)
    readings = read_routes(monitor, store.view(), [service])
    problems = list(slowness_problems(ClusterSnapshot(store.view(), site.now, routes=readings)))
    assert [problem.text for problem in problems] == texts
    assert all(problem.severity == "warning" for problem in problems)
    await store.close()
