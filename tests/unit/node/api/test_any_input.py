"""Sends random input to each route of the API.

The answer must name the error in the input, and never have status 500.
"""

import json
import logging
import random
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from common.docker import docker_plugins
from node.api.app import make_app
from node.buildkit import session as build_session
from node.host.daemon_limits import HEAD_LIMIT
from tests.support.api_daemon import api_daemon
from tests.unit.node.api.random_requests import (
    create_objects,
    refuse_connection,
    send_random_request,
)
from worker.images.registry import registry_client

pytestmark = [pytest.mark.real_time, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

ROUNDS = 12  # random requests for each route; runs by hand may use thousands
# these routes need a running manager, which this test has not, or a registry
LIVE = ("/metrics", "/shoal/usage", "/distribution/{name}/json", "/distribution/{name}/digest")


@pytest.fixture
async def client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[aiohttp.ClientSession, web.Application]]:
    monkeypatch.setattr(aiohttp.TCPConnector, "connect", refuse_connection)
    monkeypatch.setattr(registry_client, "_TRIES", 1)
    # do not wait for missing volume plugins and sessions of builds
    monkeypatch.setattr(docker_plugins, "START_S", 0)
    monkeypatch.setattr(build_session, "_COMES_S", 0)
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        app = make_app(daemon)
        runner = web.AppRunner(app, max_line_size=HEAD_LIMIT, max_field_size=HEAD_LIMIT)
        await runner.setup()
        await web.UnixSite(runner, str(tmp_path / "api.sock")).start()
        connector = aiohttp.UnixConnector(str(tmp_path / "api.sock"))
        async with aiohttp.ClientSession(connector=connector) as session:
            await create_objects(session)
            yield session, app
        await runner.cleanup()


async def test_requests_from_web_pages_of_other_sites_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A browser sends the forms of any page to ports of its own machine."""
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        runner = web.AppRunner(make_app(daemon))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        host, port = runner.addresses[0][:2]
        path = f"http://{host}:{port}/containers/prune"
        async with aiohttp.ClientSession() as session:
            for origin, status in ((f"http://{host}:{port}", 200), ("http://evil.example", 403)):
                async with session.post(path, headers={"Origin": origin}) as answer:
                    assert answer.status == status
        await runner.cleanup()


def routes(app: web.Application) -> list[tuple[str, str]]:
    """Return the method and path of each route."""
    found = []
    for resource in app.router.resources():
        if resource.canonical not in LIVE:
            found += [(route.method, resource.canonical) for route in resource]
    return sorted(found)


@pytest.mark.sweep
async def test_random_requests_never_cause_an_internal_server_error(
    client: tuple[aiohttp.ClientSession, web.Application], caplog: pytest.LogCaptureFixture
) -> None:
    session, app = client
    rng, seen = random.Random(1), set[int]()
    caplog.set_level(logging.WARNING)
    for _ in range(ROUNDS):
        for method, path in routes(app):
            async with send_random_request(session, method, path, rng) as answer:
                seen.add(answer.status)
                assert answer.status != 500, (method, str(answer.url), caplog.text)
                if answer.status >= 400 and answer.content_type == "application/json":
                    assert json.loads(await answer.read() or b'{"message": "HEAD"}')["message"]
    assert {200, 201, 400, 404, 501} <= seen
    assert [r for r in caplog.records if r.exc_info and r.name != "aiohttp.server"] == []


async def test_no_list_or_prune_takes_objects_that_its_filter_does_not_name(
    client: tuple[aiohttp.ClientSession, web.Application],
) -> None:
    """Each route tells its filters when it refuses an unknown one, so new ones are tried, too."""
    session, app = client

    async def takes_any(method: str, path: str, filters: object) -> bool:
        query = {"filters": json.dumps(filters), "all": "1", "until": f"{time.time():.6f}"}
        async with session.request(method, f"http://d{path}", params=query) as answer:
            text = await answer.text()
        found = text if path == "/events" else json.loads(text)
        return answer.ok and any(found.values() if isinstance(found, dict) else found)

    tried, wrong = set[str](), list[str]()
    for method, path in routes(app):
        if "{" in path or not (method == "GET" or path.endswith("/prune")):
            continue
        unknown = {"filters": '{"unknown": ["x"]}'}
        async with session.request(method, f"http://d{path}", params=unknown) as answer:
            text = "" if answer.ok else await answer.text()  # some answers never end
        if not (known := re.search(r'use one of ([^"]+)', text)):
            continue
        tried.add(path)
        for name in sorted(set(known[1].split(", ")) - {"label!"}):
            # An empty value comes from an unset variable in a script. It is a part of every name.
            for values in (["other"], {"other": False}, *([] if name == "name" else [[""]])):
                if await takes_any(method, path, {name: values}):
                    wrong.append(f"{path} {name}={values}")
    assert not wrong, "\n".join(wrong)
    prunes = {path for _, path in routes(app) if path.endswith("/prune")}
    assert tried >= prunes | {"/events", "/containers/json", "/networks", "/services", "/volumes"}


async def test_a_prune_refuses_a_filter_that_is_both_true_and_false(
    client: tuple[aiohttp.ClientSession, web.Application],
) -> None:
    query = {"filters": '{"all": ["true", "false"]}'}
    async with client[0].post("http://d/volumes/prune", params=query) as answer:
        assert answer.status == 400
