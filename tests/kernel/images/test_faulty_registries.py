"""Pulls images from faulty registries, and checks that no wrong data is stored and nothing hangs.

These registries send wrong data, stop answering, close connections, or ask for tokens.
"""

import asyncio
import errno
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest
from aiohttp import web

from common.config import DaemonConfig, HttpProxyConfig
from common.errors import Forbidden, Invalid, NotFound, Unavailable
from common.model.image import RegistryAuth
from common.wire.http_proxies import proxy_for
from tests.kernel.images.faulty_registry import FaultyRegistry, answer_path, faulty, images
from tests.support.registry import TestImage, digest, index, layer
from worker.images.image_service import ImageService
from worker.images.registry import registry_client, search
from worker.images.registry.registry_client import HttpSessions, RegistryConnection
from worker.images.registry.registry_hosts import RegistryHost
from worker.images.store import manifest as manifests

__all__ = ["faulty", "images"]

pytestmark = pytest.mark.root


async def refused(
    images: ImageService, faulty: FaultyRegistry, kind: type[Exception], words: str
) -> None:
    with pytest.raises(kind, match=words) as caught:
        await images.pull(f"{faulty.host}/web")
    assert "\n" not in str(caught.value)
    assert images.list() == []


async def test_a_layer_with_a_wrong_digest_is_not_stored(
    images: ImageService, faulty: FaultyRegistry, tmp_path: Path
) -> None:
    size = len(faulty.image.blobs[faulty.image.layers[0]])
    faulty.before = answer_path(faulty.image.layers[0], lambda _: web.Response(body=bytes(size)))
    await refused(images, faulty, Invalid, "in place of sha256:.*damaged or forged")
    assert not list((tmp_path / "images" / "layers").iterdir())
    faulty.before = None
    await images.pull(f"{faulty.host}/web")


async def test_a_layer_that_is_longer_than_announced_is_refused(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    async def endless(request: web.Request) -> web.StreamResponse | None:
        if faulty.image.layers[0] not in request.path:
            return None
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(bytes(65536))

    faulty.before = endless
    await refused(images, faulty, Invalid, "sends more than the [0-9]+ bytes that were announced")


async def test_a_manifest_above_the_size_limit_is_refused(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    async def endless(request: web.Request) -> web.StreamResponse | None:
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(bytes(65536))

    faulty.before = endless
    await refused(images, faulty, Invalid, "a manifest is larger than 4194304 bytes")


async def test_a_forged_configuration_is_refused(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    forged = faulty.image.config.replace(b"linux", b"minix")
    faulty.before = answer_path(faulty.image.id, lambda _: web.Response(body=forged))
    await refused(images, faulty, Invalid, "damaged or forged")


async def test_a_layer_that_the_configuration_does_not_name_is_refused(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    other = TestImage(layer({"f": b"1"}))
    mixed = TestImage(layer({"f": b"2"}))
    faulty.image.blobs |= other.blobs | mixed.blobs
    faulty.image.manifest = mixed.manifest.replace(
        mixed.layers[0].encode(), other.layers[0].encode()
    ).replace(
        b'"size": %d' % len(mixed.blobs[mixed.layers[0]]),
        b'"size": %d' % len(other.blobs[other.layers[0]]),
    )
    await refused(images, faulty, Invalid, "but the image's configuration says")


async def test_a_manifest_with_a_wrong_digest_is_refused(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    with pytest.raises(Invalid, match="when asked for"):
        await images.pull(f"{faulty.host}/web@sha256:{'0' * 64}")


async def test_a_broken_download_continues_where_it_ended(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    async def break_off(request: web.Request) -> web.StreamResponse | None:
        if len(faulty.blob_requests()) != 1 or faulty.image.layers[0] not in request.path:
            return None
        data = faulty.image.blobs[faulty.image.layers[0]]
        response = web.StreamResponse(headers={"Content-Length": str(len(data))})
        await response.prepare(request)
        await response.write(data[: len(data) // 2])
        assert request.transport is not None
        await asyncio.sleep(0.05)
        request.transport.close()
        return response

    faulty.before = break_off
    await images.pull(f"{faulty.host}/web")
    first, second = faulty.blob_requests()
    assert "Range" not in first.headers
    half = len(faulty.image.blobs[faulty.image.layers[0]]) // 2
    assert second.headers["Range"] == f"bytes={half}-"


async def test_a_layer_that_the_disk_cannot_read_is_downloaded_again(
    images: ImageService, faulty: FaultyRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await images.pull(f"{faulty.host}/web")
    (layer_directory,) = (path.parent for path in images.lower_dirs(image.id))
    layer_directory.rename(tmp_path / "lost")
    broken = tmp_path / "images/blobs" / faulty.image.layers[0].replace(":", "/")
    inode, opens = broken.stat().st_ino, Path.open

    def fail(path: Path, *args: Any, **named: Any) -> Any:
        if path == broken and path.stat().st_ino == inode:
            raise OSError(errno.EIO, "the disk fails")
        return opens(path, *args, **named)

    monkeypatch.setattr(Path, "open", fail)
    await images.pull(f"{faulty.host}/web")
    assert layer_directory.is_dir()
    assert len(faulty.blob_requests()) == 2


async def test_simultaneous_pulls_of_an_image_share_one_download(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    names = [f"{faulty.host}/web:{number}" for number in range(6)]
    async with asyncio.TaskGroup() as group:
        for name in names:
            group.create_task(images.pull(name))
    assert len(faulty.blob_requests()) == 1
    assert images.get(names[0]).repo_tags == tuple(names)


async def test_a_busy_registry_is_asked_again(images: ImageService, faulty: FaultyRegistry) -> None:
    def busy(request: web.Request) -> web.Response | None:
        return (
            web.Response(status=429, headers={"Retry-After": "0"}) if len(faulty.seen) < 3 else None
        )

    faulty.before = answer_path("/manifests/", busy)
    await images.pull(f"{faulty.host}/web")
    assert len([request for request in faulty.seen if "/manifests/" in request.path]) == 3


async def test_a_registry_that_is_busy_for_long_is_not_asked_again(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    faulty.before = answer_path(
        "/", lambda _: web.Response(status=429, headers={"Retry-After": "3600"})
    )
    with pytest.raises(Unavailable, match="too many requests"):
        await images.pull(f"{faulty.host}/web")
    assert len(faulty.seen) == 1


@pytest.mark.parametrize("given", ["right", "wrong", "old"])
async def test_a_token_is_fetched_with_the_users_password(
    images: ImageService, faulty: FaultyRegistry, given: str
) -> None:
    told = '{"errors": [{"code": "DENIED", "message": "your password has expired"}]}'

    async def guarded(request: web.Request) -> web.StreamResponse | None:
        if request.path == "/token":
            assert request.query["scope"] == "repository:web:pull"
            if request.headers.get("Authorization") != "Basic dTpyaWdodA==":
                return web.Response(status=401, text=told if given == "old" else "")
            answer = web.StreamResponse()
            await answer.prepare(request)
            for piece in (b'{"token":', b' "T"}'):
                await answer.write(piece)
                await asyncio.sleep(0.02)  # so that the parts of the answer arrive one by one
            return answer
        if request.headers.get("Authorization") == "Bearer T":
            return None
        realm = f'Bearer realm="http://{faulty.host}/token",service="s",scope="repository:web:pull"'
        return web.Response(status=401, headers={"WWW-Authenticate": realm})

    faulty.before = guarded
    auth = RegistryAuth(username="u", password=given)
    if given == "right":
        await images.pull(f"{faulty.host}/web", auth)
        asked = [request for request in faulty.seen if request.path == "/token"]
        assert sum("Authorization" in request.headers for request in asked) == 1
    else:
        why = "your password has expired" if given == "old" else "incorrect username"
        for pull in (images.pull, images.resolve, images.pull_all_tags):
            with pytest.raises(NotFound, match=rf"^pull access denied for .*/web, .*{why}"):
                await pull(f"{faulty.host}/web", auth)


async def test_credentials_are_not_sent_to_the_target_of_a_redirect(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    other = f"http://localhost:{faulty.host.rpartition(':')[2]}"

    def move(request: web.Request) -> web.Response | None:
        if request.host != faulty.host:
            return None
        return web.Response(status=307, headers={"Location": other + request.path})

    faulty.before = answer_path("/blobs/", move)
    await images.pull(f"{faulty.host}/web", RegistryAuth(registrytoken="T"))
    blobs = (request for request in faulty.seen if "/blobs/" in request.path)
    asked = {(request.host, request.headers.get("Authorization")) for request in blobs}
    assert asked == {(faulty.host, "Bearer T"), (other.removeprefix("http://"), None)}


async def test_endless_redirects_are_refused(images: ImageService, faulty: FaultyRegistry) -> None:
    faulty.before = answer_path("/", lambda request: web.Response(
        status=302, headers={"Location": request.path}
    ))  # fmt: skip
    await refused(images, faulty, Forbidden, "redirects more than")


@pytest.mark.parametrize(
    ("scheme", "url"),
    [
        ("https", "https://127.0.0.1/x"),
        ("https", "https://[::1]/x"),
        ("https", "https://localhost:2377/x"),
        ("https", "https://169.254.169.254/latest"),
        ("https", "http://elsewhere.test/x"),
        ("https", "https://100.100.100.200/latest"),
        ("http", "http://[::ffff:127.0.0.1]/x"),
        ("http", "file:///etc/passwd"),
        ("https", "http:///x"),
        ("https", "https://[store.test/x"),
        ("https", "https://store.test:99999/x"),
    ],
)
async def test_a_registry_cannot_redirect_to_local_or_metadata_addresses(
    faulty: FaultyRegistry, scheme: str, url: str
) -> None:
    """A host name with such an address is refused, too."""
    web_ = HttpSessions(HttpProxyConfig())
    try:
        host = RegistryHost(name="registry.test", bases=(f"{scheme}://registry.test",))
        connection = RegistryConnection(web_, host, (), None)
        with pytest.raises(Forbidden, match="redirects"):
            connection._checked(f"{scheme}://registry.test/v2/", url)
        connection._checked("https://registry.test/v2/", "https://store.test/x")
        with pytest.raises(aiohttp.ClientConnectorError, match="a loopback, link-local or"):
            await web_.guarded.get(f"http://localhost:{faulty.host.rpartition(':')[2]}/")
        assert not faulty.seen
    finally:
        await web_.close()


async def test_a_redirect_to_http_on_the_same_registry_stays_on_https() -> None:
    web_ = HttpSessions(HttpProxyConfig())
    try:
        host = RegistryHost(name="registry.test", bases=("https://registry.test",))
        found = RegistryConnection(web_, host, (), None)._checked(
            "https://registry.test/v2/web/blobs/uploads/", "http://registry.test/v2/x?_state=a%2Bb"
        )
        assert found == "https://registry.test/v2/x?_state=a%2Bb"
    finally:
        await web_.close()


@pytest.mark.parametrize(
    ("base", "location"),
    [
        ("https://registry.test:443", "https://registry.test/v2/x"),
        ("https://registry.test", "https://registry.test:443/v2/x"),
        ("http://registry.test:80", "http://registry.test/v2/x"),
        ("https://registry.test:443", "http://registry.test/v2/x"),
    ],
)
async def test_an_address_with_the_default_port_belongs_to_the_registry(
    base: str, location: str
) -> None:
    """Requests to this address have the registry's credentials."""
    web_ = HttpSessions(HttpProxyConfig())
    try:
        connection = RegistryConnection(
            web_, RegistryHost(name="registry.test:443", bases=(base,)), (), None
        )
        assert connection._is_home(urlsplit(connection._checked(f"{base}/v2/", location)))
    finally:
        await web_.close()


def counted(faulty: FaultyRegistry) -> list[str]:
    """Return the paths of the requests that a registry counts towards its pull limit."""
    return [one.path for one in faulty.seen if one.method == "GET" and "/manifests/" in one.path]


@pytest.mark.parametrize("is_index", [False, True])
async def test_pulling_an_unchanged_image_does_not_count_as_a_pull(
    images: ImageService, faulty: FaultyRegistry, is_index: bool
) -> None:
    """Docker Hub counts GET requests for manifests.

    HEAD requests return the digest, and do not count.
    """
    architecture = manifests.parse_platform().architecture
    whole = index((faulty.image, architecture)) if is_index else faulty.image.manifest

    async def answer(request: web.Request) -> web.StreamResponse | None:
        if "/manifests/" not in request.path:
            return None
        data = faulty.image.manifest if digest(faulty.image.manifest) in request.path else whole
        return web.Response(body=data, headers={"Docker-Content-Digest": digest(data)})

    faulty.before = answer
    first = await images.pull(f"{faulty.host}/web")
    assert len(counted(faulty)) == 1 + is_index
    for name in ("web", "web:latest", f"web@{digest(whole)}"):
        assert await images.pull(f"{faulty.host}/{name}") == first
    assert len(counted(faulty)) == 1 + is_index
    resolved = await images.resolve(f"{faulty.host}/web")
    assert await images.resolve(f"{faulty.host}/web") == resolved
    assert len(counted(faulty)) == 2 + is_index
    faulty.image = TestImage(layer({"f": b"new"}), architecture=architecture)
    whole = index((faulty.image, architecture)) if is_index else faulty.image.manifest
    assert (await images.pull(f"{faulty.host}/web")).id == faulty.image.id


async def test_an_image_keeps_its_digest_after_save_and_load(
    images: ImageService, faulty: FaultyRegistry, tmp_path: Path
) -> None:
    """Services refer to images by digest, even if no registry can be reached."""
    whole = index((faulty.image, manifests.parse_platform().architecture))
    faulty.before = answer_path("/manifests/latest", lambda _: web.Response(body=whole))
    image = await images.pull(f"{faulty.host}/web")
    name = f"{faulty.host}/web@{digest(whole)}"
    assert image.repo_digests == (name,)
    data = b"".join([piece async for piece in images.archives.save([f"{faulty.host}/web"])])
    forged = data.replace(b"shoal.digests", b"shoal.digestz")

    async def pieces(archive: bytes) -> AsyncIterator[bytes]:
        yield archive

    for archive, known in ((data, (name,)), (forged, ())):
        other = ImageService(DaemonConfig(state_dir=tmp_path / f"other-{len(known)}"))
        await other.open()
        await other.archives.load(pieces(archive))
        assert other.get(f"{faulty.host}/web").repo_digests == known
        await other.close()


async def test_tokens_can_be_requested_through_a_proxy_on_this_machine(
    faulty: FaultyRegistry, tmp_path: Path
) -> None:
    """A registry cannot redirect to `localhost`, but the admin's proxy may be there."""
    port = faulty.host.rpartition(":")[2]
    settings = DaemonConfig(
        state_dir=tmp_path,
        insecure_registries=("registry.test",),
        proxies=HttpProxyConfig(http=f"http://localhost:{port}"),
    )

    async def ask(request: web.Request) -> web.StreamResponse | None:
        if request.host == "auth.test":
            return web.json_response({"token": "T", "refresh_token": None})
        if "Authorization" in request.headers:
            return None
        asked = 'Basic realm="x", Bearer realm="http://auth.test/token",service="s"'
        return web.Response(status=401, headers={"WWW-Authenticate": asked})

    faulty.before = ask
    images = ImageService(settings)
    await images.open()
    try:
        await images.pull("registry.test/web")
    finally:
        await images.close()
    assert {request.host for request in faulty.seen} == {"registry.test", "auth.test"}


async def test_images_come_from_a_mirror_or_else_from_the_registry(
    faulty: FaultyRegistry, tmp_path: Path
) -> None:
    """The mirror gets no credentials, and its data is checked like that of any registry."""
    mirrors = {faulty.host: (f"http://localhost:{faulty.host.rpartition(':')[2]}",)}
    images = ImageService(DaemonConfig(state_dir=tmp_path, registry_mirrors=mirrors))
    await images.open()
    try:
        size = len(faulty.image.blobs[faulty.image.layers[0]])

        async def forge(request: web.Request) -> web.StreamResponse | None:
            wrong = request.host != faulty.host and faulty.image.layers[0] in request.path
            return web.Response(body=bytes(size)) if wrong else None

        faulty.before = forge
        await images.pull(f"{faulty.host}/web", RegistryAuth(registrytoken="T"))
    finally:
        await images.close()
    said = [
        (request.host == faulty.host, request.headers.get("Authorization"))
        for request in faulty.seen
    ]
    assert (False, "Bearer T") not in said
    assert said.count((True, "Bearer T")) == 1, "only the forged layer came from the registry"


async def test_the_proxy_resolves_the_name_of_the_registry(
    faulty: FaultyRegistry, tmp_path: Path
) -> None:
    settings = DaemonConfig(
        state_dir=tmp_path,
        insecure_registries=("registry.test",),
        proxies=HttpProxyConfig(http=f"http://{faulty.host}", none_for=("lan", "10.0.0.0/8")),
    )
    images = ImageService(settings)
    await images.open()
    try:
        await images.pull("registry.test/web")
    finally:
        await images.close()
    assert {request.host for request in faulty.seen} == {"registry.test"}
    for direct in ("http://localhost:5/", "http://a.lan/", "http://10.1.1.1:5000/", "https://x.io"):
        assert proxy_for(urlsplit(direct), settings.proxies) is None
    assert proxy_for(urlsplit("http://plan/"), settings.proxies)


async def test_a_search_asks_the_registry_that_the_term_names(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    found = {"name": "team/web", "star_count": 3, "is_official": False, "description": None}
    faulty.before = answer_path("/v1/search", lambda _: web.json_response({"results": [found] * 3}))
    hits = await images.search(f"{faulty.host}/we b&", 2)
    assert [(hit.name, hit.star_count) for hit in hits] == [("team/web", 3)] * 2
    assert dict(faulty.seen[0].query) == {"q": "we b&", "n": "2"}
    faulty.before = answer_path("/v1/search", lambda _: web.Response(body=b"<html>"))
    with pytest.raises(Unavailable, match="sent an invalid answer"):
        await images.search(f"{faulty.host}/web", 2)
    assert (
        search.split_search_term("web")
        == search.split_search_term("docker.io/web")
        == ("index.docker.io", "web")
    )
    assert search.split_search_term("team/web") == ("index.docker.io", "team/web")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Create a disk of 2 MB."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


async def test_a_pull_on_a_full_disk_fails_and_leaves_no_files(
    faulty: FaultyRegistry, small_disk: Path
) -> None:
    """The pull fails before the download, or during it if other programs fill the disk."""
    architecture = manifests.parse_platform().architecture
    faulty.image = TestImage(layer({"f": os.urandom(1_500_000)}), architecture=architecture)
    images = ImageService(DaemonConfig(state_dir=small_disk))
    await images.open()
    try:
        await refused(images, faulty, Unavailable, "no space left .* needs 3 MB of 2 MB free")
        assert not faulty.blob_requests(), "it fits packed, but not unpacked"
        for content in (bytes(5_000_000), bytes(2_000_000)):  # too large, and into the reserve
            faulty.image = TestImage(layer({"f": content}), architecture=architecture)
            await refused(images, faulty, Unavailable, "no space left")
        faulty.image = TestImage(layer({"f": os.urandom(700_000)}), architecture=architecture)

        def crowd(_: web.Request) -> None:
            (small_disk / "others").write_bytes(bytes(1_500_000))

        faulty.before = answer_path(faulty.image.layers[0], crowd)
        await refused(images, faulty, Unavailable, "no space left on the disk of .*: remove images")
        files = {path.name for path in (small_disk / "images").rglob("*") if path.is_file()}
        assert files <= {"index.json", "index.json.copy"}
    finally:
        await images.close()


async def test_invalid_answers_of_a_registry_are_errors(
    images: ImageService, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry_client, "_FIRST_PAUSE_S", 0.001)
    for body in (b"", b"<html>", b"{}", b"[]", b'{"schemaVersion": 1}'):
        faulty.before = answer_path("/manifests/", lambda _, body=body: web.Response(body=body))
        await refused(images, faulty, Invalid, "web")
    faulty.before = answer_path("/manifests/", lambda _: web.Response(status=500, body=b"\xff"))
    await refused(images, faulty, Unavailable, "fails with status 500")


async def test_a_cancelled_pull_leaves_no_asyncio_task(
    images: ImageService, faulty: FaultyRegistry
) -> None:
    begun = asyncio.Event()

    async def stall(request: web.Request) -> web.StreamResponse | None:
        if faulty.image.layers[0] not in request.path:
            return None
        begun.set()
        await asyncio.sleep(60)
        return None

    faulty.before = stall
    pulling = asyncio.get_running_loop().create_task(images.pull(f"{faulty.host}/web"))
    await begun.wait()
    pulling.cancel()
    await asyncio.gather(pulling, return_exceptions=True)
    names = {task.get_name() for task in asyncio.all_tasks()}
    assert not [name for name in names if name.startswith("images:")]
