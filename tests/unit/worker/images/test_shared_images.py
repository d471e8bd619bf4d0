"""Tests shared images between stores that read each other's files."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from common.config import DaemonConfig
from common.docker.image_reference import parse
from common.errors import Invalid, NotFound, Unavailable
from common.model.image import RegistryAuth
from common.protocol.layer_peers import ImagePeer
from tests.unit.worker.images.sample_images import imported
from worker.images.image_service import ImageService
from worker.images.shared_image_store import KEPT_S
from worker.images.store.content_store import file_digest

pytestmark = pytest.mark.real_time
NAME = parse("shoal.invalid/web")


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    made.managers = list, no_node
    yield made
    await made.close()


def no_node(*_: object):
    raise AssertionError("there is no other node")


async def test_a_manager_keeps_all_platforms_until_nothing_needs_them(images: ImageService) -> None:
    ids = [await imported(images, f"linux/{name}") for name in ("amd64", "arm64")]
    name = await images.write_shared_manifest(ids, NAME)
    await images.shared.fetch_image(name, images.shared_source(name, [], no_node), 0.0)
    await images.remove_shared([name.digest], lambda _: ())
    assert images.list() == []
    blobs = images.shared.blob_path(name.digest).parent.iterdir()
    assert images.shared.image_sizes() == {name.digest: sum(path.stat().st_size for path in blobs)}
    assert await images.shared.remove_expired([name.digest], 2 * KEPT_S) == []
    assert await images.shared.remove_expired([], 60.0) == []
    assert (await images.pull(name.full_name, platform="linux/arm64")).id == ids[1]
    platforms = (await images.resolve(name.full_name)).platforms
    assert [each["architecture"] for each in platforms] == ["amd64", "arm64"]

    assert await images.shared.remove_expired([], 2 * KEPT_S) == [name.digest]
    assert not [*images.shared.blob_path(name.digest).parent.iterdir()]
    with pytest.raises(NotFound, match="deploy its stack again"):
        await images.pull(name.full_name, platform="linux/amd64")


async def test_a_fetched_file_is_read_again_only_after_a_change(images, monkeypatch) -> None:
    name = await images.write_shared_manifest([await imported(images, "linux/amd64")], NAME)
    own = images.shared_source(name, [], no_node)

    async def download_blob(part, path, _):
        path.write_bytes(images.shared.find_local_blob(part.digest).read_bytes())

    monkeypatch.setattr(own, "download_blob", download_blob)
    await images.shared.fetch_image(name, own, 0.0)
    copy = images.shared.blob_path(name.digest)
    monkeypatch.setattr("worker.images.shared_image_store.file_digest", lambda _: "another")
    assert images.shared.find_local_blob(name.digest) == copy
    copy.write_bytes(b"damaged")
    assert images.shared.find_local_blob(name.digest) != copy


async def test_a_manager_asks_once_for_each_file(images, tmp_path) -> None:
    name = await images.write_shared_manifest([await imported(images, "linux/amd64")], NAME)
    other, asked = ImageService(DaemonConfig(state_dir=tmp_path / "other")), []
    peer = ImagePeer(node_id="m1", address="m1", has=True)

    @contextlib.asynccontextmanager
    async def ask(node, digest, offset, whole):
        asked.append(digest)
        body = images.serve_layer(digest, offset, whole=whole)
        yield SimpleNamespace(content=SimpleNamespace(iter_any=lambda: body), content_length=None)

    async with contextlib.AsyncExitStack() as stack:
        await other.open()
        stack.push_async_callback(other.close)
        source = other.shared_source(name, [peer], ask)
        await other.shared.fetch_image(name, source, 0.0)
    assert len(asked) == len(set(asked)) == 3  # the manifest, the configuration and the layer
    for digest in asked:
        assert file_digest(other.shared.blob_path(digest)) == digest


async def test_no_registry_is_asked_for_a_shared_name(images: ImageService) -> None:
    await images.tag(await imported(images, "linux/amd64"), "shoal.invalid/web", "1")
    for attempt in (
        lambda: images.pull("shoal.invalid/web:1"),
        lambda: images.pull_all_tags("shoal.invalid/web"),
        lambda: images.resolve("shoal.invalid/web:1"),
        lambda: images.push("shoal.invalid/web:1"),
        lambda: images.login(RegistryAuth(serveraddress="shoal.invalid")),
    ):
        with pytest.raises(Invalid, match="is not a registry"):
            await attempt()


async def test_a_lookup_that_hangs_names_the_registry(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("worker.images.image_service._LOOKUP_S", 0.0)
    monkeypatch.setattr(images, "_source", lambda *_: asyncio.Event().wait())
    with pytest.raises(Unavailable, match=r"registry registry\.test: it does not answer in time"):
        await images.resolve("registry.test/web:1")
