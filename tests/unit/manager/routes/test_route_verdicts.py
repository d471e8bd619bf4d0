"""Changes services whose routes give scripted answers, and reads verdicts and diagnoses."""

import asyncio
import datetime as dt
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.service import Service
from common.protocol.usage_history import RouteTraffic
from common.readiness_verdict import VerdictState
from manager.deployments import route_checks
from manager.diagnosis import route_problems
from manager.routes import proxy_service
from manager.routes.status import route_statuses
from manager.routes.traffic_history import STEP, TrafficHistory
from node.listeners.leader_proxy import ANSWER_S
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

HOSTS = [f"{letter}.test" for letter in "abcdef"]
LABELS = {STACK: "shop", "shoal.route": ",".join(f"{host}:80" for host in HOSTS)}


class Site:
    """A routed service `web`, with `php` behind it. Only `host` does not always answer 200."""

    def __init__(self) -> None:
        self.store = memory_store()
        self.checks = route_checks.RouteChecks(self.store, "")
        self.host, self.answer = HOSTS[1], 200

    async def probe_routes(self, view, found, own_id):
        fields = {"answer": self.answer}
        if self.answer == "maintenance":
            fields = {"answer": "http", "status": 503, "maintenance": True}
        elif isinstance(self.answer, int):
            fields = {"answer": "http", "status": self.answer}
        good = {"answer": "http", "status": 200}
        return [replace(one, **(fields if one.host == self.host else good)) for one in found]

    async def change(self, name: str, before, after, check: str = "/") -> None:
        labels = {"web": LABELS | {"shoal.route.check": check}, "php": {STACK: "shop"}}
        self.answer = before
        for id in dict.fromkeys(("web", name)):
            service = replace(build.service(id, labels=labels[id]), id=id)
            await self.store.update(lambda tx, service=service: tx.put(service))
        await asyncio.sleep(1)
        self.answer = after

    async def state(self, name: str, after_s: float = 70) -> VerdictState:
        self.checks.verdict("key", {name})
        await asyncio.sleep(after_s)
        return self.checks.verdict("key", {name}).state

    async def severities(self) -> list[str]:
        view = self.store.view()
        found = await route_problems.probe_through_proxy(view, view.find(Service, routed=True), "")
        return [one.severity for one in found]


@pytest.fixture
async def site(monkeypatch) -> AsyncIterator[Site]:
    def running(view, found):
        return [replace(one, proxies=1, tasks=1) for one in route_statuses(view, found)]

    made = Site()
    for module in (route_checks, route_problems):
        monkeypatch.setattr(module, "route_statuses", running)
        monkeypatch.setattr(module, "probe_routes", made.probe_routes)
    await made.store.update(lambda tx: tx.put(Service(id="proxy", spec=proxy_service.SPEC)))
    task = asyncio.get_running_loop().create_task(made.checks.run())
    await asyncio.sleep(1)
    yield made
    assert task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await made.store.close()


@pytest.mark.parametrize(
    ("name", "before", "after", "check", "state", "severities"),
    [
        ("web", 200, 404, "/", VerdictState.READY, []),
        ("web", 500, 200, "/", VerdictState.READY, []),
        ("web", 200, 500, "off", VerdictState.READY, []),
        ("web", 200, "maintenance", "/", VerdictState.READY, ["warning"]),
        ("web", 200, "no-response", "off", VerdictState.READY, ["warning"]),
        ("web", 401, 500, "/", VerdictState.FAILED, ["error"]),
        ("php", 200, 502, "/", VerdictState.FAILED, ["error"]),
        ("web", 200, "no-response", "/", VerdictState.FAILED, ["error"]),
        ("web", "no-route", 500, "/", VerdictState.FAILED, ["error"]),
        ("web", "no-task", "no-task", "off", VerdictState.FAILED, ["error"]),
        ("web", 500, 500, "/", VerdictState.UNVERIFIED, ["error"]),
        ("web", 200, "", "/", VerdictState.UNVERIFIED, []),
        ("php", 500, 500, "/", VerdictState.UNVERIFIED, ["error"]),
        ("php", 500, 200, "/", VerdictState.READY, []),
    ],
)
async def test_verdict_and_diagnosis(site, name, before, after, check, state, severities) -> None:
    await site.change(name, before, after, check)
    assert (await site.state(name), await site.severities()) == (state, severities)


async def test_a_warm_up_is_awaited(site: Site) -> None:
    await site.change("php", 200, 502)
    assert await site.state("php", after_s=45) is VerdictState.WAITING
    site.answer = 200
    assert await site.state("php", after_s=5) is VerdictState.READY


async def test_an_answer_by_the_old_labels_proves_nothing(site: Site) -> None:
    await site.change("web", 200, 200)
    web = site.store.view().get(Service, "web")
    spec = replace(web.spec, labels=LABELS | {"shoal.route": f"{site.host}:81"})
    await site.store.update(lambda tx: tx.put(replace(web, spec=spec)))
    asyncio.get_running_loop().call_later(2, setattr, site, "answer", "no-task")
    assert await site.state("web", after_s=80) is VerdictState.FAILED


@pytest.mark.parametrize(
    ("after", "state"), [(200, VerdictState.READY), (500, VerdictState.UNVERIFIED)]
)
async def test_a_new_leader_tries_the_routes_in_front_of_a_backend(site, after, state) -> None:
    await site.change("php", 200, after)
    site.checks = route_checks.RouteChecks(site.store, "")
    async with asyncio.TaskGroup() as group:
        task = group.create_task(site.checks.run())
        assert await site.state("php") is state
        task.cancel()


async def test_slow_errors_are_reported_before_a_follower_gives_up(site, monkeypatch) -> None:
    async def slowly(*arguments):
        await asyncio.sleep(10)
        return await site.probe_routes(*arguments)

    await site.change("web", 200, 500)
    monkeypatch.setattr(route_problems, "probe_routes", slowly)
    async with asyncio.timeout(ANSWER_S):
        assert await site.severities() == ["error"]


async def test_a_single_error_is_no_problem(site: Site) -> None:
    await site.change("web", 200, 500)
    asyncio.get_running_loop().call_later(0.5, setattr, site, "answer", 200)
    assert await site.severities() == []


@pytest.mark.parametrize(
    ("last", "state"), [("no-route", VerdictState.FAILED), ("no-task", VerdictState.READY)]
)
async def test_the_proxy_has_to_know_each_of_many_names(site: Site, last, state) -> None:
    site.host = HOSTS[-1]
    await site.change("web", 200, last)
    assert await site.state("web") is state


@pytest.mark.parametrize(
    ("steps", "lasts"),
    [
        ([(1000, 0)] * 9 + [(20, 4)] * 3, True),
        ([(2, 2), (0, 0)] * 5, True),
        ([(100, 100)] * 2, False),
        ([(100, 5)] * 12, False),
        ([(1, 1)] * 5, False),
        ([(100, 100)] * 6 + [(100, 0)], False),
        ([(100, 100)] * 6 + [(0, 0)] * 3, False),
        ([(100, 100), (-5000, -4000), (100, 100)], False),  # a reload
    ],
)
def test_which_errors_of_real_requests_last(steps, lasts) -> None:
    traffic, requests, errors = TrafficHistory(), 5000, 4000
    now = start = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    for more, failed in [(0, 0), *steps]:
        now, requests, errors = now + STEP, requests + more, errors + failed
        counters = RouteTraffic(route="a.test", requests=requests, errors=errors, latency_s=0)
        traffic.record({"m1": [counters]}, {"a.test"}, now)
    assert bool(traffic.persistent_errors("a.test", start, now)) == lasts
    traffic.mark_verified("a.test")
    assert traffic.persistent_errors("a.test", start, now) is None
