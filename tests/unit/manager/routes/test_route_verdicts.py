"""Changes services whose routes give scripted answers, and reads verdicts and diagnoses."""

import asyncio
import datetime as dt
import random
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model import proxy_network
from common.model.deployment import FAILED, RUNNING, SUCCEEDED, Deployment, DeploymentStep
from common.model.extension_labels import STACK
from common.model.service import Endpoint, Service, ServiceBaseline, UpdateStatus
from common.model.task import NetworkAttachment, PortConfig, Task, TaskState
from common.probes.http_probe import RESPONSE_S, ProbeResponse
from common.protocol.port_checks import PortReport, TriedPorts
from common.protocol.usage_history import RouteTraffic
from common.readiness_verdict import VerdictState
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.deployment_problems import deployment_problems
from manager.diagnosis.route_probes import QUICK_S, probe_now
from manager.diagnosis.route_problems import probed_problems
from manager.history.route_incidents import detect_incidents
from manager.routes import proxy_service
from manager.routes.listing import exposed_services
from manager.routes.monitor import RouteMonitor
from manager.routes.readings import read_routes
from manager.routes.traffic_history import STEP, TrafficHistory
from manager.specs import revisions
from manager.verdicts.port_checks import PortChecks
from manager.verdicts.route_checks import RouteChecks
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

HOSTS = [f"{letter}.test" for letter in "abcdef"]
LABELS = {STACK: "shop", "shoal.route": ",".join(f"{host}:80" for host in HOSTS)}
PORT = PortConfig(target_port=80, published_port=8080)
OPEN, LOOPBACK, ELSEWHERE, NOWHERE = ("0.0.0.0:80",), ("127.0.0.1:80",), ("0.0.0.0:81",), ()


class Site:
    """A routed service `web` with `php` behind it, or `api` with a published port.

    Only `host` does not always answer 200. `listeners` are those of `api`; None: its node is mute.
    """

    def __init__(self) -> None:
        self.clock = LoopClock()
        self.store = memory_store()
        self.host = HOSTS[1]
        self.answer = 200
        self.delay_s = 0.0
        self.requests = 0
        self.lags = False  # whether the proxy has yet to load its routes
        self.has_ports = True  # whether the leader's node has applied the published ports
        self.serves_old_tasks = False
        self.listeners = OPEN
        self._number = 0
        self._running = None

    async def lead(self) -> None:
        """Start a new leader."""
        await self.resign()
        self.ports = PortChecks(self.store, self._check_ports)
        self.monitor = RouteMonitor(self.store, self.clock, "m1", self.ports, self)
        self.checks = RouteChecks(self.store, self.clock, self.monitor)
        self._running = asyncio.gather(self.checks.run(), self.ports.run())
        await asyncio.sleep(1)

    def last_sent(self, node_id) -> int:
        return 1

    def is_behind(self, node_id, sequence) -> bool:
        return not self.has_ports

    def has_routes(self, node_id, sequence) -> bool:
        return not self.lags

    def has_old_tasks_in_rotation(self, service_ids) -> bool:
        return self.serves_old_tasks

    async def resign(self) -> None:
        if self._running is not None:
            assert self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
            await asyncio.sleep(1)

    def _check_ports(self, node_id, check) -> bool:
        if self.listeners is not None:
            tried = tuple(
                TriedPorts(
                    task_id=id, is_open={80: self.listeners == OPEN}, listeners=self.listeners
                )
                for _, ids in check.targets
                for id in ids
            )
            report = PortReport(faults=(), tried=tried)
            asyncio.get_running_loop().call_soon(self.ports.on_report, node_id, report)
        return True

    async def get(self, connect, origin, *_, **__) -> ProbeResponse:
        is_published = origin.endswith(":8080")
        if is_published and (self.listeners != OPEN or not self.has_ports):
            raise ConnectionRefusedError
        if not (is_published or origin.endswith(self.host)):
            return ProbeResponse(200)
        self.requests += 1
        answer = self.answer() if callable(self.answer) else self.answer
        await asyncio.sleep(min(self.delay_s, RESPONSE_S))
        if answer == "":
            raise ConnectionRefusedError
        if self.delay_s >= RESPONSE_S or answer == "no-http":
            return ProbeResponse()
        if answer == "maintenance":
            return ProbeResponse(503, is_maintenance=True)
        return ProbeResponse(answer) if isinstance(answer, int) else ProbeResponse(503, answer)

    async def put(self, *objects) -> None:
        await self.store.update(lambda tx: [tx.put(item) for item in objects])

    async def put_running(self, service: Service) -> None:
        task = build.task(service, id=f"{service.id}.1", node="m1", state=TaskState.RUNNING)
        attachment = NetworkAttachment(network_id=proxy_network.NETWORK_ID)
        await self.put(service, replace(task, networks_attachments=(attachment,)))

    async def change(self, name: str, before, after, check: str = "/") -> None:
        labels = {"web": LABELS | {"shoal.route.check": check}, "php": {STACK: "shop"}}
        self.answer = before
        for id in dict.fromkeys(("web", name)):
            await self.put_running(replace(build.service(id, labels=labels[id]), id=id))
        await asyncio.sleep(0.1)
        self.answer = after

    async def state(self, name: str, after_s: float = 70) -> VerdictState:
        self.checks.verdict("key", {name})
        await asyncio.sleep(after_s)
        self.verdict = self.checks.verdict("key", {name})
        return self.verdict.state

    async def deploy(self, answer, name: str = "web", **options) -> VerdictState:
        """Make a deployment after which `web` gives `answer`, or `api` has these listeners.

        A list has the listeners of `api` and its answer.
        """
        self._number += 1
        deployment = Deployment(
            id=f"d{self._number}",
            stack="shop",
            number=self._number,
            state=RUNNING,
            steps=(DeploymentStep(name=name, service_id=name),),
            **options,
        )
        await self.put(deployment)
        await asyncio.sleep(0.1)
        if name == "web":
            self.answer = answer
            service = build.service(name, labels=LABELS)
        else:
            self.listeners, self.answer = answer if isinstance(answer, list) else (answer, 200)
            service = build.service(name, labels={STACK: "shop"}, ports=[PORT])
            service = replace(service, endpoint=Endpoint(ports=(PORT,)))
        await self.put_running(replace(service, id=name))
        self.checks.forget("key")
        state = await self.state(name, after_s=130)
        outcome = FAILED if state is VerdictState.FAILED else SUCCEEDED
        stored = self.store.view().get(Deployment, deployment.id)
        ended = replace(stored, state=outcome, finished_at=self.clock.now())
        await self.put(replace(ended, error=self.verdict.reason))
        await asyncio.sleep(1)
        return state

    async def severities(self, check=probed_problems) -> list[str]:
        view = self.store.view()
        routed = exposed_services(view)
        async with asyncio.timeout(3):
            await probe_now(self.monitor, view, routed, QUICK_S)
        readings = read_routes(self.monitor, view, routed, is_hurried=True)
        problems = check(ClusterSnapshot(view, self.clock.now(), routes=readings))
        return [problem.severity for problem in problems]


@pytest.fixture
async def site(monkeypatch) -> AsyncIterator[Site]:
    made = Site()
    monkeypatch.setattr("common.probes.http_probe.get", made.get)
    monkeypatch.setattr("manager.routes.status.proxy_hangs", AsyncMock(return_value=False))
    monkeypatch.setattr("manager.acme.https_checks.visit", AsyncMock(return_value=None))
    node = build.node("m1", id="m1")
    node = replace(node, status=replace(node.status, addr="127.0.0.1"))
    engine = replace(node.description.engine, engine_version="0.6.0")
    await made.put(replace(node, description=replace(node.description, engine=engine)))
    await made.put_running(Service(id="proxy", spec=proxy_service.SPEC))
    await made.lead()
    yield made
    await made.resign()
    await made.store.close()


@pytest.mark.parametrize(
    ("name", "before", "after", "check", "state", "severities"),
    [
        ("web", 200, 404, "/", VerdictState.FAILED, ["error"]),
        ("web", 302, 400, "/", VerdictState.FAILED, ["error"]),
        ("php", 200, 403, "/", VerdictState.FAILED, ["error"]),
        ("web", 200, 401, "/", VerdictState.READY, []),
        ("web", 404, 403, "/", VerdictState.READY, []),
        ("web", 200, 404, "off", VerdictState.READY, []),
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


async def test_a_failed_deployment_is_blamed_until_its_page_has_worked_once(site: Site) -> None:
    await site.deploy(200)
    assert await site.deploy(500) is VerdictState.FAILED
    view = site.store.view()
    failed, web = view.get(Deployment, "d2"), view.get(Service, "web")
    number = revisions.current_revision(web).number
    step = replace(failed.steps[0], is_changed=True, applied_at=failed.created_at, revision=number)
    await site.put(replace(failed, steps=(step,)))
    for site.answer, severities in ((500, ["error"]), (200, []), (500, [])):
        await asyncio.sleep(600)
        assert await site.severities(deployment_problems) == severities


async def test_an_answer_by_an_old_task_proves_nothing(site: Site) -> None:
    await site.change("web", 200, 200)
    site.serves_old_tasks = True
    switched = {"serves_old_tasks": False, "answer": 403}
    asyncio.get_running_loop().call_later(20, vars(site).update, switched)
    assert await site.state("web") is VerdictState.FAILED


async def test_a_warm_up_is_awaited(site: Site) -> None:
    await site.change("php", 200, 502)
    assert await site.state("php", after_s=45) is VerdictState.WAITING
    site.answer = 200
    assert await site.state("php", after_s=5) is VerdictState.READY


@pytest.mark.parametrize(
    ("lag_s", "state"),
    [(2, VerdictState.FAILED), (15, VerdictState.FAILED), (99, VerdictState.UNVERIFIED)],
)
async def test_an_answer_by_the_old_labels_proves_nothing(site: Site, lag_s, state) -> None:
    await site.change("web", 200, 200)
    web = site.store.view().get(Service, "web")
    spec = replace(web.spec, labels=LABELS | {"shoal.route": f"{site.host}:81"})
    await site.store.update(lambda tx: tx.put(replace(web, spec=spec)))
    site.lags = True
    asyncio.get_running_loop().call_later(
        lag_s, vars(site).update, {"lags": False, "answer": "no-task"}
    )
    assert await site.state("web", after_s=90) is state


@pytest.mark.parametrize(
    ("after", "state"), [(200, VerdictState.READY), (500, VerdictState.UNVERIFIED)]
)
async def test_a_new_leader_tries_the_routes_in_front_of_a_backend(site, after, state) -> None:
    await site.change("php", 200, after)
    await site.lead()
    assert await site.state("php") is state


@pytest.mark.parametrize("status", [400, 403, 404, 500])
async def test_bad_statuses_have_one_grace_time(site: Site, status) -> None:
    await site.change("php", 200, status)
    assert await site.state("php", after_s=28) is VerdictState.WAITING
    assert await site.state("php", after_s=5) is VerdictState.FAILED
    assert ("--no-compare" in site.verdict.reason) == (status != 500)


async def test_a_failed_release_does_not_lower_the_bar(site: Site) -> None:
    assert await site.deploy(200) is VerdictState.READY
    assert await site.deploy(403) is VerdictState.FAILED
    await site.lead()
    assert await site.severities() == ["error"]
    assert await site.deploy(403) is VerdictState.UNVERIFIED
    assert await site.deploy(403, no_compare=True) is VerdictState.READY
    assert await site.severities() == []
    assert await site.deploy(403) is VerdictState.READY


async def test_no_compare_lasts_for_one_deployment_and_excuses_no_500(site: Site) -> None:
    await site.deploy(200)
    assert await site.deploy(200, no_compare=True) is VerdictState.READY
    site.answer = 404
    assert await site.severities() == ["error"]
    site.answer = 200
    assert await site.deploy(500, no_compare=True) is VerdictState.FAILED


@pytest.mark.parametrize(
    ("first", "state"), [(404, VerdictState.READY), (200, VerdictState.FAILED)]
)
async def test_a_rollback_is_compared_with_the_release_that_it_restores(site, first, state) -> None:
    await site.deploy(first)
    await site.deploy(200)
    assert await site.deploy(404, rollback_to=1) is state


async def test_a_service_can_go_back_to_a_release_without_the_page(site: Site) -> None:
    await site.deploy(404)
    web = site.store.view().get(Service, "web")
    site.answer = 200
    for image, state in (("new", "completed"), ("old", "rollback_started")):
        spec = replace(web.spec, task_template=build.task_spec(image=image))
        web = revisions.with_new_revision(web, spec, "update", site.clock.now())
        await site.put(replace(web, update_status=UpdateStatus(state=state)))
        await asyncio.sleep(1)
    site.answer = 404
    done = UpdateStatus(state="rollback_completed", completed_at=site.clock.now())
    await site.put(replace(web, update_status=done))
    site.checks.forget("key")
    assert await site.state("web") is VerdictState.READY


async def test_the_baseline_goes_with_its_service(site: Site) -> None:
    await site.deploy(200)
    assert site.store.view().get(ServiceBaseline, "web")
    await site.store.update(lambda tx: tx.delete(Service, "web"))
    await asyncio.sleep(1)
    assert not site.store.view().find(ServiceBaseline)


async def test_one_good_replica_does_not_answer_for_a_bad_one(site: Site) -> None:
    await site.change("php", 200, lambda: 200 if site.requests % 2 else 403)
    site.requests = 1
    assert await site.state("php") is VerdictState.FAILED


@pytest.mark.parametrize(
    ("releases", "states"),
    [
        ([OPEN, OPEN], "ready ready"),
        ([OPEN, LOOPBACK, LOOPBACK, OPEN], "ready failed unverified ready"),
        ([OPEN, ELSEWHERE], "ready failed"),
        ([OPEN, NOWHERE], "ready failed"),
        ([OPEN, None], "ready unverified"),
        ([LOOPBACK, LOOPBACK, OPEN], "failed failed ready"),
        ([ELSEWHERE], "unverified"),
        ([NOWHERE, NOWHERE, LOOPBACK], "ready ready ready"),
    ],
)
async def test_a_published_port_that_answered_has_to_answer(site, releases, states) -> None:
    assert [await site.deploy(listeners, "api") for listeners in releases] == states.split()


@pytest.mark.parametrize(
    ("before", "after", "state"),
    [
        (200, 403, VerdictState.FAILED),
        (404, 500, VerdictState.FAILED),
        (200, "no-http", VerdictState.FAILED),
        (404, 404, VerdictState.READY),
        (200, 401, VerdictState.READY),
        ("no-http", "no-http", VerdictState.READY),
    ],
)
async def test_a_published_web_server_is_judged_like_a_route(site, before, after, state) -> None:
    assert await site.deploy([OPEN, before], "api") is VerdictState.READY
    assert await site.deploy([OPEN, after], "api") is state
    assert await site.severities() == (["error"] if state is VerdictState.FAILED else [])
    assert await site.deploy([OPEN, after], "api", no_compare=True) is VerdictState.READY
    site.requests = 0
    assert await site.severities() == []
    assert site.requests == (after not in (500, "no-http"))


async def test_a_first_deployment_ends_only_when_the_leader_s_node_has_its_port(site: Site) -> None:
    site.has_ports = False
    assert await site.deploy([OPEN, 200], "api") is VerdictState.UNVERIFIED
    asyncio.get_running_loop().call_later(20, setattr, site, "has_ports", True)
    assert await site.deploy([OPEN, 200], "api") is VerdictState.READY
    assert await site.deploy([OPEN, 403], "api") is VerdictState.FAILED


async def test_a_route_does_not_wait_for_the_published_ports_of_others(site: Site) -> None:
    site.has_ports = False
    assert await site.deploy(200) is VerdictState.READY


async def test_the_answer_that_no_compare_gives_up_is_not_learned_again(site: Site) -> None:
    await site.deploy([OPEN, 200], "api")
    assert await site.deploy([OPEN, 404], "api", no_compare=True) is VerdictState.READY
    assert await site.severities() == []


@pytest.mark.parametrize("before", [[], [OPEN]])
async def test_a_port_can_be_closed_on_purpose(site: Site, before) -> None:
    for listeners in (*before, LOOPBACK):
        await site.deploy(listeners, "api")
    assert (
        "only at 127.0.0.1:80; if that is intended, deploy once with --no-c" in site.verdict.reason
    )
    assert await site.deploy(LOOPBACK, "api", no_compare=True) is VerdictState.READY
    assert await site.deploy(LOOPBACK, "api") is VerdictState.READY


async def test_a_program_may_be_slow_to_listen(site: Site) -> None:
    await site.deploy(OPEN, "api")
    asyncio.get_running_loop().call_later(100, setattr, site, "listeners", OPEN)
    assert await site.deploy(NOWHERE, "api") is VerdictState.READY


async def test_a_hang_is_reported_at_once_and_callers_share_the_request(site: Site) -> None:
    await site.change("web", 200, 200)
    site.delay_s = 999
    site.requests = 0
    assert await asyncio.gather(*(site.severities() for _ in range(5))) == [["error"]] * 5
    assert site.requests == 1
    await asyncio.sleep(60)
    assert await site.severities() == ["error"]
    site.delay_s = 0
    await asyncio.sleep(3)
    assert await site.severities() == []


async def test_a_page_that_has_always_been_slow_is_no_error(site: Site) -> None:
    site.delay_s = 8
    await site.change("web", 200, 200)
    await asyncio.sleep(10)
    assert await site.severities() == ["warning"]


async def test_a_working_route_gets_no_requests_unless_somebody_asks(site: Site) -> None:
    await site.deploy(200)
    site.requests = 0
    await asyncio.sleep(600)
    assert site.requests == 0


@pytest.mark.parametrize(("name", "good", "bad"), [("web", 200, 403), ("api", OPEN, LOOPBACK)])
async def test_a_lasting_failure_is_an_incident(site: Site, name, good, bad) -> None:
    def changes():
        ids = IdGenerator(random.Random(1))
        return detect_incidents(site.store.view(), site.monitor, site.clock.now(), ids)

    await site.deploy(good, name)
    assert changes() == []
    await site.deploy(bad, name)
    [begun] = changes()
    assert (begun.name, begun.end) == (name, None)
    await site.put(begun)
    site.answer = site.listeners = good
    await asyncio.sleep(40)
    assert [incident.end for incident in changes()] == [site.clock.now()]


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


@pytest.mark.parametrize(("name", "good", "bad"), [("web", 200, 403), ("api", OPEN, LOOPBACK)])
async def test_a_crash_during_the_check_does_not_pass_it(site: Site, name, good, bad) -> None:
    await site.deploy(good, name)
    site.checks.forget("key")
    site.answer = site.listeners = bad
    assert await site.state(name, after_s=5) is VerdictState.WAITING
    for state in (TaskState.FAILED, TaskState.RUNNING):
        task = site.store.view().get(Task, f"{name}.1")
        await site.put(replace(task, status=replace(task.status, state=state)))
        await asyncio.sleep(3)
    assert await site.state(name) is VerdictState.FAILED


async def test_a_port_of_an_old_task_may_miss_a_connection(site: Site) -> None:
    await site.deploy(OPEN, "api")
    site.checks.forget("key")
    site.listeners = NOWHERE
    asyncio.get_running_loop().call_later(2, setattr, site, "listeners", OPEN)
    assert await site.state("api") is VerdictState.READY


async def test_a_published_page_that_fails_every_other_time_gets_a_verdict(site: Site) -> None:
    await site.deploy(OPEN, "api")
    site.checks.forget("key")
    site.requests = 1
    site.answer = lambda: 200 if site.requests % 2 else 500
    assert await site.state("api", after_s=300) is VerdictState.FAILED


@pytest.mark.parametrize(
    ("refused_s", "after", "state"),
    [
        (5, 200, VerdictState.READY),
        (5, 404, VerdictState.FAILED),
        (99, 200, VerdictState.UNVERIFIED),
    ],
)
async def test_an_open_port_without_a_connection_proves_nothing(site, refused_s, after, state):
    await site.deploy(OPEN, "api")
    site.checks.forget("key")
    site.answer = ""
    asyncio.get_running_loop().call_later(refused_s, setattr, site, "answer", after)
    assert await site.state("api") is state


async def test_one_good_answer_does_not_pass_two_replicas(site: Site) -> None:
    await site.change("php", 200, 200)
    await site.put(replace(site.store.view().get(Task, "php.1"), id="php.2", slot=2))
    site.requests = 0
    site.answer = lambda: 200 if site.requests % 2 else 500
    assert await site.state("php") is VerdictState.FAILED
