"""Pulls from registries that involve other servers: stores of blobs, token servers and mirrors."""

import contextlib
import shutil
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.errors import Forbidden, NotFound, Unavailable
from common.model.image import RegistryAuth
from tests.kernel.images.faulty_registry import FaultyRegistry, answer_path
from tests.support.certificates import Authority
from tests.support.ports import free_port
from tests.support.registry import TestImage, layer
from worker.images.image_service import ImageService
from worker.images.registry import registry_client
from worker.images.store import manifest as manifests

pytestmark = pytest.mark.root
LOGIN = RegistryAuth(username="u", password="secret")


class Servers:
    """Servers on loopback that all have the same image."""

    def __init__(self, stack: contextlib.AsyncExitStack, directory: Path) -> None:
        self.stack, self.directory = stack, directory
        self.image = TestImage(
            layer({"f": b"1"}), architecture=manifests.parse_platform().architecture
        )
        self.runners: dict[str, web.AppRunner] = {}

    async def add(self, authority: Authority | None = None, port: int = 0) -> FaultyRegistry:
        made, app, tls = FaultyRegistry(self.image), web.Application(), None
        app.router.add_route("*", "/{path:.*}", made.answer)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        self.stack.push_async_callback(runner.cleanup)
        if authority is not None:
            files = authority.issue(self.directory / "issued", "server")
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(files / "cert.pem", files / "key.pem")
        await web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls).start()
        made.host = f"127.0.0.1:{runner.addresses[0][1]}"
        self.runners[made.host] = runner
        return made

    def trust(self, server: FaultyRegistry, authority: Authority) -> None:
        files = authority.issue(self.directory / "issued", "any")
        (self.directory / "certs" / server.host).mkdir(parents=True)
        shutil.copy(files / "ca.pem", self.directory / "certs" / server.host / "ca.crt")

    async def pull(self, host: str, auth: RegistryAuth | None = None, **settings) -> None:
        certs = self.directory / "certs"
        images = ImageService(
            DaemonConfig(state_dir=self.directory, registry_certs=certs, **settings)
        )
        await images.open()
        try:
            assert (await images.pull(f"{host}/web", auth)).id == self.image.id
        finally:
            await images.close()


@pytest.fixture
async def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    monkeypatch.setattr(registry_client, "_FIRST_PAUSE_S", 0.001)
    async with contextlib.AsyncExitStack() as stack:
        yield Servers(stack, tmp_path)


def redirect(base: str, status: int = 307):
    return lambda request: web.Response(status=status, headers={"Location": base + request.path_qs})


def guard(server: FaultyRegistry, token: str, realm: str = "", then=lambda _: None) -> None:
    """Let `server` demand `token`, and give it out at /token."""

    def answer(request: web.Request) -> web.Response | None:
        if request.path == "/token":
            return web.json_response({"token": token})
        if request.headers.get("Authorization") == f"Bearer {token}":
            return then(request)
        asked = f'Bearer realm="http://{realm or server.host}/token",service="s"'
        return web.Response(status=401, headers={"WWW-Authenticate": asked})

    server.before = answer_path("/", answer)


def logins(server: FaultyRegistry) -> set[str]:
    return {request.headers.get("Authorization", "") for request in server.seen} - {""}


async def test_a_blocked_store_is_named_in_place_of_the_registry(servers: Servers) -> None:
    registry, store = await servers.add(), await servers.add(port=free_port())
    registry.before = answer_path("/blobs/", redirect(f"http://{store.host}"))
    store.before = answer_path("/", lambda _: web.Response(status=403))
    with pytest.raises(Forbidden, match=f"redirects to {store.host}, which refuses with .* 403"):
        await servers.pull(registry.host)
    await servers.runners[store.host].cleanup()
    with pytest.raises(Unavailable, match=f"^cannot reach {store.host}, to which registry"):
        await servers.pull(registry.host)
    guard(registry, "T", realm=store.host)
    with pytest.raises(Unavailable, match=f"token server of .*, {store.host}, does not answer"):
        await servers.pull(registry.host)


@pytest.mark.parametrize("known_by", ["registry", "store", "nobody"])
async def test_a_store_is_checked_with_its_own_authority_or_the_registrys(
    servers: Servers, known_by: str
) -> None:
    company, other = Authority(), Authority("other")
    registry = await servers.add(company)
    store = await servers.add(company if known_by == "registry" else other)
    registry.before = answer_path("/blobs/", redirect(f"https://{store.host}"))
    servers.trust(registry, company)
    if known_by == "store":
        servers.trust(store, other)
    refused = pytest.raises(Unavailable, match=f"reach {store.host}, .* is not trusted")
    with refused if known_by == "nobody" else contextlib.nullcontext():
        await servers.pull(registry.host)


async def test_a_second_registry_gets_its_own_token_but_not_the_login(servers: Servers) -> None:
    first, second = await servers.add(), await servers.add()
    guard(first, "A", then=redirect(f"http://{second.host}"))
    guard(second, "B")
    await servers.pull(first.host, LOGIN)
    assert logins(first) == {"Basic dTpzZWNyZXQ=", "Bearer A"}
    assert logins(second) == {"Bearer B"}


async def test_a_token_server_may_redirect_but_the_login_stays(servers: Servers) -> None:
    registry, old, new = [await servers.add() for _ in range(3)]
    guard(registry, "T", realm=old.host)
    guard(new, "T")
    old.before = answer_path("/", redirect(f"http://{new.host}"))
    with pytest.raises(Forbidden, match="redirects a login"):
        await servers.pull(registry.host, RegistryAuth(identitytoken="secret"))
    assert not new.seen
    await servers.pull(registry.host, LOGIN)
    assert (logins(old), logins(new)) == ({"Basic dTpzZWNyZXQ="}, set())
    assert new.seen[0].query["scope"] == "repository:web:pull"


async def test_the_details_of_a_token_servers_refusal_are_shown(servers: Servers) -> None:
    registry, tokens = await servers.add(), await servers.add()
    guard(registry, "T", realm=tokens.host)
    expired = {"details": "personal access token is expired"}
    tokens.before = answer_path("/", lambda _: web.json_response(expired, status=401))
    with pytest.raises(NotFound, match="token is expired"):
        await servers.pull(registry.host, LOGIN)


async def test_short_troubles_of_all_servers_do_not_end_a_pull(servers: Servers) -> None:
    registry, tokens = await servers.add(), await servers.add()
    of_blobs, of_tokens = [500, 500], [429, 503]

    def fail(request: web.Request) -> web.Response | None:
        fails = "/blobs/" in request.path and of_blobs
        return web.Response(status=of_blobs.pop()) if fails else None

    guard(registry, "T", tokens.host, fail)
    tokens.before = answer_path(
        "/", lambda _: web.json_response({"token": "T"}, status=(of_tokens or [200]).pop())
    )
    await servers.pull(registry.host)
    assert of_blobs == of_tokens == []


async def test_a_download_outlasts_a_closed_port(servers: Servers) -> None:
    registry = await servers.add()
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port, tries = reserved.getsockname()[1], []

        async def answer(request: web.Request) -> web.StreamResponse | None:
            if servers.image.layers[0] not in request.path:
                return None
            tries.append(request)
            if len(tries) == 6:
                await servers.add(port=port)
            return redirect(f"http://127.0.0.1:{port}")(request)

        registry.before = answer
        await servers.pull(registry.host)
    assert len(tries) == 6


async def test_a_mirror_may_have_a_path(servers: Servers) -> None:
    registry, mirror = await servers.add(), await servers.add()
    mirrors = {registry.host: (f"http://{mirror.host}/repository/hub/",)}
    await servers.pull(registry.host, registry_mirrors=mirrors)
    assert {one.path.partition("/web/")[0] for one in mirror.seen} == {"/repository/hub/v2"}
    assert not [one for one in registry.seen if one.method == "GET"]


async def test_a_mirror_that_drops_packets_is_tried_once(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry, mirror = await servers.add(), await servers.add()
    connect, tries = aiohttp.TCPConnector.connect, []

    async def dropping(self, request, *args, **named):
        if f"127.0.0.1:{request.url.port}" != mirror.host:
            return await connect(self, request, *args, **named)
        tries.append(request)
        raise TimeoutError

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", dropping)
    await servers.pull(registry.host, registry_mirrors={registry.host: (f"http://{mirror.host}",)})
    assert len(tries) == 1


async def test_a_verified_registrys_credentials_go_to_no_unverified_server(
    servers: Servers,
) -> None:
    company = Authority()
    registry, tokens = await servers.add(company), await servers.add(Authority("other"))
    servers.trust(registry, company)
    files = company.issue(servers.directory / "issued", "client")
    own = (
        servers.directory / "certs" / tokens.host
    )  # without an authority, loopback is not verified
    own.mkdir()
    shutil.copy(files / "cert.pem", own / "client.cert")
    shutil.copy(files / "key.pem", own / "client.key")
    asked = {"WWW-Authenticate": f'Bearer realm="https://{tokens.host}/token"'}
    registry.before = answer_path("/", lambda _: web.Response(status=401, headers=asked))
    with pytest.raises(Unavailable):
        await servers.pull(registry.host, LOGIN)
    assert not tokens.seen
