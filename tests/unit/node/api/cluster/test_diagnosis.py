"""Tests the API for problems of the cluster, and for the events of the last hour."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from common.model import proxy_network
from common.model.alert import AlertCreate
from common.model.remedy import command
from common.model.service import Service
from common.model.task import NetworkAttachment, TaskState, TaskStatus
from common.protocol.problem import HttpsProblem
from common.protocol.usage_history import RouteTraffic
from manager.alerts.notifier import Notifier
from manager.alerts.webhook import DeliveryResult
from manager.history.recorder import HistoryRecorder
from manager.raft.keyring import Keyring
from manager.routes import proxy_service
from manager.routes.traffic_history import STEP
from node.api.app import make_app
from tests.support import build
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import LoopClock


@pytest.fixture
async def daemon(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        running = asyncio.get_running_loop().create_task(daemon.manager.route_monitor.run())
        yield daemon
        assert running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def add_site(daemon):
    """Add a routed service without tasks, and a proxy on the node m2."""
    site = build.service("site", replicas=0, labels={"shoal.route": "app.test:80"})
    proxy = Service(id="proxy", spec=proxy_service.SPEC)
    task = build.task(proxy, slot=0, node="m2", state=TaskState.RUNNING)
    task = replace(
        task, networks_attachments=(NetworkAttachment(network_id=proxy_network.NETWORK_ID),)
    )
    objects = (site, proxy, build.node("m2"), task)
    await daemon.manager.store.update(lambda tx: [tx.put(item) for item in objects])


async def test_problems_are_listed_for_the_cluster_or_for_a_service(daemon):
    web = daemon.manager.api.services.get("web")
    running = build.task(web, node="web", state=TaskState.RUNNING)
    await daemon.manager.store.update(
        lambda tx: [tx.put(running), tx.put(build.service("db", replicas=2))]
    )
    async with TestClient(TestServer(make_app(daemon))) as client:

        async def names(query=""):
            answer = await client.get(f"/v1.44/shoal/problems{query}")
            assert answer.status == 200
            return [problem["Name"] for problem in msgspec.json.decode(await answer.read())]

        assert await names() == ["db"]
        assert await names("?service=db") == ["db"]
        assert await names("?service=web") == []
        assert (await client.get("/shoal/problems?service=nix")).status == 404


async def test_one_request_has_all_that_concerns_a_stack_or_a_node(daemon):
    db = build.service("shop_db", labels={"com.docker.stack.namespace": "shop"})
    idle = build.service("blog", replicas=1)
    task = build.task(db, node="m2", state=TaskState.PREPARING)
    objects = (db, idle, build.node("m2"), build.node("blog2"), task)
    with daemon.manager.store.watch() as watcher:
        await daemon.manager.store.update(lambda tx: [tx.put(item) for item in objects])
        for event in watcher.take_events():
            daemon.manager.history.timeline.record_event(event)
    async with TestClient(TestServer(make_app(daemon))) as client:

        async def names(name, part="Problems"):
            answer = await (await client.get(f"/shoal/diagnosis/{name}")).json()
            return [entry["Name"] for entry in answer[part]]

        assert await names("shop") == await names("shop", "Events") == ["shop_db"]
        assert await names("m2") == ["shop_db"]
        assert await names("blog2") == []
        assert (await client.get("/shoal/diagnosis/nix")).status == 404


async def test_recent_events_are_listed_for_the_cluster_or_for_a_service(daemon):
    with daemon.manager.store.watch() as watcher:
        await daemon.manager.store.update(lambda tx: tx.put(build.service("db")))
        for event in watcher.take_events():
            daemon.manager.history.timeline.record_event(event)
    async with TestClient(TestServer(make_app(daemon))) as client:
        [entry] = await (await client.get("/shoal/history")).json()
        assert (entry["Name"], entry["Text"]) == ("db", "created with image web:1")
        assert await (await client.get("/shoal/history?service=web")).json() == []


async def test_the_events_of_a_change_are_there_when_the_live_view_announces_it(
    daemon, monkeypatch, tmp_path
):
    """The console asks once for each announcement, and a failed update may be the last change."""
    monkeypatch.setattr("manager.history.recorder.PAUSE_S", 3600)
    manager = daemon.manager
    manager.history = HistoryRecorder(
        store=manager.store,
        clock=daemon.clock,
        path=tmp_path / "timeline",
        keyring=Keyring(tmp_path / "keyring"),
    )
    async with TestClient(TestServer(make_app(daemon))) as client, asyncio.TaskGroup() as group:
        recording = group.create_task(manager.history.run())
        stream = (await client.get("/shoal/watch")).content
        await stream.readline()
        web = manager.api.services.get("web")
        crash = TaskStatus(state=TaskState.FAILED, err="no such file", timestamp=LoopClock().now())
        await manager.store.update(lambda tx: tx.put(build.task(web, node="web", status=crash)))
        assert msgspec.json.decode(await stream.readline())["Services"][0]["Name"] == "web"
        events = await (await client.get("/shoal/history?service=web")).json()
        assert [one["Text"] for one in events] == ["a task failed: no such file"]
        assert (await (await client.get("/shoal/diagnosis/web")).json())["Events"] == events
        recording.cancel()


async def test_the_live_view_has_what_visits_find_and_says_when_it_does_not_know_yet(
    daemon, monkeypatch
):
    may_answer = asyncio.Event()
    found = {
        "app.test": HttpsProblem("it redirects endlessly", "see: " + command("certificate", "ls"))
    }

    async def visit(route, *_):
        await may_answer.wait()
        return found.get(route.host)

    monkeypatch.setattr("manager.acme.https_checks.visit", visit)
    monkeypatch.setattr("manager.routes.status.proxy_hangs", AsyncMock(return_value=False))
    monkeypatch.setattr("manager.diagnosis.route_probes.PAUSE_AFTER_PROBLEM_S", 0)
    monkeypatch.setattr("node.api.cluster.diagnosis.LOOK_S", 0.01)
    await add_site(daemon)
    async with TestClient(TestServer(make_app(daemon))) as client:
        stream = (await client.get("/shoal/watch")).content
        assert msgspec.json.decode(await stream.readline())["TryingRoutes"] is True
        may_answer.set()
        tried = msgspec.json.decode(await stream.readline())
        assert tried["TryingRoutes"] is False
        assert "it redirects endlessly" in str(tried["Problems"])
        listed = await (await client.get("/shoal/problems")).json()
        assert sorted(map(str, tried["Problems"])) == sorted(map(str, listed))
        found.clear()
        assert "endlessly" not in str(msgspec.json.decode(await stream.readline())["Problems"])


@pytest.mark.parametrize(
    "path",
    ["watch", "problems", "problems?service=site", "diagnosis/site", "diagnosis/m2"],
)
async def test_a_hung_proxy_is_reported_wherever_its_routes_are(daemon, monkeypatch, path):
    monkeypatch.setattr("manager.routes.status.proxy_hangs", AsyncMock(return_value=True))
    monkeypatch.setattr("manager.acme.https_checks.visit", AsyncMock(return_value=None))
    await add_site(daemon)
    async with TestClient(TestServer(make_app(daemon))) as client:
        stream = (await client.get(f"/shoal/{path}")).content
        if path == "watch":
            assert msgspec.json.decode(await stream.readline())["TryingRoutes"] is True
        assert b"does not answer on m2" in await stream.readline()
        assert "m2" not in await (await client.get("/shoal/problems?service=web")).text()


async def add_sites_that_give_errors(daemon):
    """Visitors of both get errors for a minute. A replica of `crashing` has failed, too."""
    await add_site(daemon)
    objects = []
    for name, replicas in (("running", 1), ("crashing", 2)):
        service = build.service(name, replicas=replicas, labels={"shoal.route": f"{name}.test:80"})
        objects += [service, build.task(service, node="m2", state=TaskState.RUNNING)]
    crash = TaskStatus(state=TaskState.FAILED, err="task: non-zero exit (1)")
    objects.append(build.task(service, slot=2, node="m2", status=crash))
    await daemon.manager.store.update(lambda tx: [tx.put(item) for item in objects])
    names = {"running.test", "crashing.test"}
    now = LoopClock().now()
    for count in range(0, 70, 10):
        now += STEP
        counters = [
            RouteTraffic(route=name, requests=count, errors=count, latency_s=0) for name in names
        ]
        daemon.manager.route_monitor.traffic.record({"m2": counters}, names, now)
    daemon.clock = SimpleNamespace(now=lambda: now)


async def first_alert(daemon):
    """Return the errors in the first message of an alert."""
    manager = daemon.manager
    messages = asyncio.Queue()

    async def call(alert, text):
        messages.put_nowait(text)
        return DeliveryResult("", 0)

    await manager.api.alerts.add(AlertCreate(url="http://127.0.0.1/unused"))
    notifier = Notifier(
        store=manager.store,
        clock=daemon.clock,
        managers=list,
        call=call,
        monitor=manager.route_monitor,
    )
    async with asyncio.TaskGroup() as group:
        running = group.create_task(notifier.run(list))
        message = await messages.get()
        running.cancel()
    return [line for line in message.splitlines() if line.startswith("error")]


async def test_why_the_console_and_alerts_agree(daemon, monkeypatch):
    async def probe(view, address, route):
        return replace(route, answer="http", status=200)

    monkeypatch.setattr("manager.routes.status.probe_route", probe)
    monkeypatch.setattr("manager.routes.status.proxy_hangs", AsyncMock(return_value=True))
    monkeypatch.setattr("manager.acme.https_checks.visit", AsyncMock(return_value=None))
    monkeypatch.setattr("manager.alerts.notifications.ALERT_AFTER_S", 0)
    await add_sites_that_give_errors(daemon)
    async with TestClient(TestServer(make_app(daemon))) as client:
        listed = await (await client.get("/shoal/problems")).json()
        stream = (await client.get("/shoal/watch")).content
        assert msgspec.json.decode(await stream.readline())["Problems"] == listed
    errors = [f"error {p['Name']}: {p['Text']}" for p in listed if p["Severity"] == "error"]
    assert await first_alert(daemon) == errors
    assert "error running: answers with errors at running.test" in errors
    assert f"error {proxy_network.PROXY}: does not answer on m2" in errors
    assert "error crashing: 1 of 2 tasks running" in errors
    assert "error crashing: answers with errors at crashing.test" not in errors
    assert any(problem.get("TaskErrors") for problem in listed)
