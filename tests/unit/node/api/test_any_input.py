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
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from common.docker import docker_plugins
from common.model.cluster import ClusterSpec
from common.model.container import ContainerCreate, NetworkConnect, NetworkDisconnect
from common.model.network import NetworkSpec
from common.model.secret import ConfigSpec, SecretSpec
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec
from node.api.app import make_app
from node.api.cluster.nodes import NodeUpdate
from node.api.cluster.swarm import UnlockRequest
from node.api.containers.exec import ExecStart
from node.api.volumes import VolumeCreate
from node.buildkit import session as build_session
from node.host.limits import HEAD_LIMIT
from node.membership.addresses.requests import InitRequest, JoinRequest
from tests.support import odd_values
from tests.support.api_daemon import api_daemon
from worker.engine.config.update import ContainerUpdate
from worker.engine.exec import ExecConfig
from worker.images.registry import registry_client

pytestmark = [pytest.mark.real_time, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

ROUNDS = 12  # random requests for each route; runs by hand may use thousands
BODIES: dict[str, type] = {
    "/containers/create": ContainerCreate, "/containers/{id}/update": ContainerUpdate,
    "/containers/{id}/exec": ExecConfig, "/exec/{id}/start": ExecStart,
    "/networks/create": NetworkSpec, "/networks/{id}/connect": NetworkConnect,
    "/networks/{id}/disconnect": NetworkDisconnect, "/volumes/create": VolumeCreate,
    "/services/create": ServiceSpec, "/services/{id}/update": ServiceSpec,
    "/secrets/create": SecretSpec, "/secrets/{id}/update": SecretSpec,
    "/configs/create": ConfigSpec, "/configs/{id}/update": ConfigSpec,
    "/nodes/{id}/update": NodeUpdate, "/swarm/update": ClusterSpec, "/swarm/init": InitRequest,
    "/swarm/join": JoinRequest, "/swarm/unlock": UnlockRequest,
}  # fmt: skip
# these routes need a running manager, which this test has not, or a registry
LIVE = ("/metrics", "/shoal/usage", "/distribution/{name}/json")
PARAMETERS = (
    "all", "filters", "limit", "size", "since", "until", "before", "tail", "stdout", "stderr",
    "follow", "version", "force", "t", "h", "w", "signal", "name", "platform", "names", "repo",
    "tag", "type", "verbose", "status", "condition", "path", "changes", "container", "rollback",
    "rollbackTo", "ps_args", "fromSrc", "scope", "detachKeys", "after", "dryRun", "buildargs",
    "labels", "cachefrom", "dockerfile", "memory", "extrahosts", "ulimits", "keep-storage",
)  # fmt: skip
FILTERS = ("name", "label", "id", "until", "status", "dangling", "publish", "ancestor", "before",
           "network", "exited", "driver", "reference", "type", "node", "service")  # fmt: skip


async def refuse_connection(*_: object, **__: object) -> None:
    """Keep the daemon from contacting registries and other servers.

    Otherwise, a random request could push an image to Docker Hub, or import one from any address.
    """
    raise aiohttp.ClientConnectionError("this test has no network")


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


async def create_objects(session: aiohttp.ClientSession) -> None:
    """Create one object of each kind with the name `web`."""
    file = {"Name": "web", "Data": "eA=="}
    made = {
        "/containers/create?name=web": {"Image": "web"}, "/networks/create": {"Name": "web"},
        "/volumes/create": {"Name": "web"}, "/secrets/create": file, "/configs/create": file,
    }  # fmt: skip
    for path, body in made.items():
        async with session.post(f"http://d{path}", json=body) as answer:
            assert answer.status == 201, await answer.text()


def routes(app: web.Application) -> list[tuple[str, str]]:
    """Return the method and path of each route."""
    found = []
    for resource in app.router.resources():
        if resource.canonical not in LIVE:
            found += [(route.method, resource.canonical) for route in resource]
    return sorted(found)


def random_query(rng: random.Random) -> dict[str, str]:
    chosen = {name: odd_values.text(rng) for name in rng.sample(PARAMETERS, rng.randrange(5))}
    if rng.random() < 0.3:
        chosen["version"] = str(rng.randrange(9))
    if rng.random() < 0.5:
        wanted: Any = {name: [odd_values.text(rng)] for name in rng.sample(FILTERS, 2)}
        chosen["filters"] = json.dumps(odd_values.odd(rng) if rng.random() < 0.2 else wanted)
    return chosen


def random_body(path: str, rng: random.Random) -> bytes | None:
    if path not in BODIES:
        return None if rng.random() < 0.8 else b"{"
    data = odd_values.value(BODIES[path], rng)
    if isinstance(data, dict) and path == "/containers/create":
        data["Image"] = "web"
    elif isinstance(data, dict) and path.startswith("/services"):
        container = odd_values.value(ContainerSpec, rng, mistakes=0.01)
        data |= {"Name": "web" if "{id}" in path else f"s{rng.randrange(10**9)}"}
        if isinstance(container, dict) and rng.random() < 0.9:
            data["TaskTemplate"] = {"ContainerSpec": container | {"Image": "web"}}
    text = json.dumps(data).encode()
    return text if rng.random() < 0.95 else text[: len(text) // 2]


def send_random_request(
    session: aiohttp.ClientSession, method: str, path: str, rng: random.Random
) -> Any:
    """Send a request to `path`, whose placeholders are filled in."""
    target = re.sub(r"\{\w+\}", lambda _: rng.choice(("x", "web", "%2e%2e", "a%00b")), path)
    url = URL(f"http://d{rng.choice(('', '/v1.24', '/v1.43'))}{target}", encoded=True)
    return session.request(
        "GET" if method == "*" else method,
        url,
        params=random_query(rng),
        data=random_body(path, rng),
        headers={"Content-Type": "application/json"},
    )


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
