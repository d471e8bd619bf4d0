"""Tests transfers with a registry that fails for a while, or in part."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from common.config import DaemonConfig, HttpProxyConfig
from common.docker.image_reference import parse
from tests.support.registry import TestImage, digest, index
from worker.images.registry import blob_upload, registry_client
from worker.images.registry.digest_resolver import ImageResolver
from worker.images.registry.registry_client import HttpSessions, RegistryConnection
from worker.images.registry.registry_hosts import RegistryHost, RegistryHosts
from worker.images.registry.repository import Repository
from worker.images.store.manifest import Descriptor

pytestmark = pytest.mark.real_time
NAME, BLOB = parse("registry.test/web:1"), Descriptor(digest=digest(b"blob"), size=4)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_client, "_FIRST_PAUSE_S", 0)
    monkeypatch.setattr(blob_upload, "_PAUSE_S", 0)


@contextlib.asynccontextmanager
async def connected(answer, mirror: bool = False) -> AsyncIterator[RegistryConnection]:
    async with RawTestServer(answer) as server:
        name, sessions = f"127.0.0.1:{server.port}", HttpSessions(HttpProxyConfig())
        host = RegistryHost(
            name=name, bases=(f"http://{name}",), insecure=True, local=True, mirror=mirror
        )
        try:
            yield RegistryConnection(sessions, host, (), None)
        finally:
            await sessions.close()


async def test_a_download_outlasts_a_restart_behind_a_proxy(tmp_path: Path) -> None:
    statuses = [200, *[502] * 6, 200]

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(status=statuses.pop(0), body=b"blob")

    async with connected(answer) as connection:
        repository = Repository(NAME, [connection])
        await repository.resolve_digest("1")
        await repository.download_blob(BLOB, tmp_path / "blob", lambda _: None)
    assert (tmp_path / "blob").read_bytes() == b"blob"


async def upload(answer, directory: Path, source: str = "") -> bool:
    (path := directory / "blob").write_bytes(b"blob")
    async with connected(answer) as connection:
        return await blob_upload.RepositoryUploader(NAME, connection).upload_blob(
            BLOB, path, source, lambda _: None
        )


@pytest.mark.parametrize("dropped", [404, 416])
async def test_an_upload_that_the_registry_has_dropped_begins_again(
    tmp_path: Path, dropped: int
) -> None:
    statuses = {"POST": [202, 202], "PUT": [502, dropped, 201]}

    async def answer(request: web.BaseRequest) -> web.Response:
        await request.read()
        return web.Response(status=statuses[request.method].pop(0), headers={"Location": "/upload"})

    assert await upload(answer, tmp_path)
    assert statuses == {"POST": [], "PUT": []}


async def test_a_blob_is_sent_if_the_token_for_its_mount_is_refused(tmp_path: Path) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        await request.read()
        if request.path == "/token":
            is_refused = "other" in request.query_string
            return web.json_response({"token": "t"}, status=403 if is_refused else 200)
        if "Authorization" not in request.headers:
            scope = f"repository:{request.query.get('from', 'web')}:pull"
            challenge = f'Bearer realm="http://{request.host}/token",scope="{scope}"'
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})
        status = 202 if request.method == "POST" else 201
        return web.Response(status=status, headers={"Location": "/upload"})

    assert await upload(answer, tmp_path, "other")


async def test_the_registry_is_asked_if_a_mirror_answers_with_a_web_page() -> None:
    manifest = TestImage().manifest
    bodies = [b"<html>", manifest]

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(body=bodies.pop(0))

    async with connected(answer) as mirror, connected(answer) as registry:
        assert (await Repository(NAME, [mirror, registry]).manifest("1"))[1] == manifest


async def test_a_digest_never_resolves_to_another_known_image() -> None:
    old, new = (index((TestImage(User=name), "amd64")) for name in ("old", "new"))

    async def answer(request: web.BaseRequest) -> web.Response:
        body = new if request.path.endswith(digest(new)) else old
        return web.Response(body=body, headers={"Docker-Content-Digest": digest(old)})

    async with connected(answer) as connection:
        resolver, repository = ImageResolver(), Repository(NAME, [connection])
        for wanted in (digest(old), digest(new)):
            assert (await resolver.resolve(repository, NAME.with_digest(wanted))).digest == wanted


async def test_a_download_starts_again_if_its_range_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(status=416 if "Range" in request.headers else 200, body=b"blob")

    monkeypatch.setattr("worker.images.registry.repository._PAUSE_S", 0)
    (path := tmp_path / "blob").write_bytes(b"bl")
    async with connected(answer) as connection:
        await Repository(NAME, [connection]).download_blob(BLOB, path, lambda _: None)
    assert path.read_bytes() == b"blob"


async def test_a_mirrors_url_may_have_a_login(tmp_path: Path) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/token" or request.headers["Authorization"] == "Bearer t":
            return web.json_response({"token": "t"})
        challenge = f'Bearer realm="http://{request.host}/token"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    async with connected(answer) as plain:
        mirrors = {NAME.host: (f"http://user:secret@{plain.host}",)}
        config = DaemonConfig(registry_mirrors=mirrors, registry_certs=tmp_path)
        mirror = RegistryConnection(plain._web, *RegistryHosts(config).mirrors(NAME.host), (), None)
        async with mirror.get("/v2/") as response:
            assert (response.status, mirror.host) == (200, plain.host)


async def test_a_busy_mirror_does_not_delay_the_digest_of_a_tag() -> None:
    """A task waits only briefly for the digest, and then runs the node's old image."""
    asked = []

    async def busy(request: web.BaseRequest) -> web.Response:
        asked.append(request.method)
        return web.Response(status=503)

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(headers={"Docker-Content-Digest": BLOB.digest})

    async with connected(busy, mirror=True) as mirror, connected(answer) as registry:
        assert await Repository(NAME, [mirror, registry]).resolve_digest("1") == BLOB.digest
    assert asked == ["HEAD"]


@pytest.mark.parametrize("status", [200, 405, 503])
async def test_a_mirror_that_names_no_digest_works_without_the_registry(status: int) -> None:
    body = index((TestImage(), "amd64"))

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(status=status if request.method == "HEAD" else 200, body=body)

    async def drop(request: web.BaseRequest) -> web.Response:
        request.transport.abort()
        return web.Response()

    async with connected(answer, mirror=True) as mirror, connected(drop) as registry:
        resolver, repository = ImageResolver(), Repository(NAME, [mirror, registry])
        for _ in range(2):  # the second time, the digest is requested first
            assert (await resolver.resolve(repository, NAME)).digest == digest(body)
