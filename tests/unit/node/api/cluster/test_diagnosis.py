"""Tests the API for problems of the cluster, and for the events of the last hour."""

import asyncio
import datetime as dt
from unittest.mock import AsyncMock

import msgspec
import pytest
from aiohttp.test_utils import TestClient, TestServer

from common.model.remedy import command
from common.model.service import Service
from common.model.task import TaskState
from manager.acme.https_checks import HttpsProblem
from manager.routes import proxy_service
from node.api.app import make_app
from tests.support import build
from tests.support.api_daemon import api_daemon


@pytest.fixture
async def daemon(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        yield daemon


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


async def test_recent_events_are_listed_for_the_cluster_or_for_a_service(daemon):
    with daemon.manager.store.watch() as watcher:
        await daemon.manager.store.update(lambda tx: tx.put(build.service("db")))
        for event in watcher.take_events():
            daemon.manager.history.timeline.record_event(event)
    async with TestClient(TestServer(make_app(daemon))) as client:
        [entry] = await (await client.get("/shoal/history")).json()
        assert (entry["Name"], entry["Text"]) == ("db", "created with image web:1")
        assert await (await client.get("/shoal/history?service=web")).json() == []


async def test_the_live_view_has_what_visits_find_and_says_when_it_does_not_know_yet(
    daemon, monkeypatch
):
    may_answer = asyncio.Event()
    found = {
        "app.test": HttpsProblem("it redirects endlessly", "see: " + command("certificate", "ls"))
    }

    async def troubles(whole, services):
        await may_answer.wait()
        return found

    monkeypatch.setattr("manager.diagnosis.certificate_problems.find_https_problems", troubles)
    monkeypatch.setattr("manager.diagnosis.route_monitor.PAUSE_AFTER_PROBLEM", dt.timedelta())
    monkeypatch.setattr("node.api.cluster.diagnosis.LOOK_S", 0.01)
    site = build.service("site", labels={"shoal.route": "app.test:80"})
    await daemon.manager.store.update(lambda tx: tx.put(site))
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


@pytest.mark.parametrize("path", ["watch", "problems", "problems?service=site"])
async def test_a_hung_proxy_is_reported_wherever_its_routes_are(daemon, monkeypatch, path):
    hanging = AsyncMock(return_value=[build.node("m2")])
    monkeypatch.setattr("manager.diagnosis.route_problems.unresponsive_proxies", hanging)
    site = build.service("site", labels={"shoal.route": "app.test:80"})
    proxy = Service(id="proxy", spec=proxy_service.SPEC)
    await daemon.manager.store.update(lambda tx: [tx.put(site), tx.put(proxy)])
    async with TestClient(TestServer(make_app(daemon))) as client:
        stream = (await client.get(f"/shoal/{path}")).content
        if path == "watch":
            assert msgspec.json.decode(await stream.readline())["TryingRoutes"] is True
        assert b"does not answer on m2" in await stream.readline()
        assert "m2" not in await (await client.get("/shoal/problems?service=web")).text()
