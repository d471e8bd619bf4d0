"""Tests how operations on a node's images affect each other."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.config import DaemonConfig
from common.errors import Unavailable
from tests.support.registry import TestImage, layer
from tests.unit.worker.images.sample_images import OWN, serve
from worker.images.image_service import ImageService

pytestmark = pytest.mark.real_time
IMAGE = TestImage(layer({"f": b"1"}), architecture=OWN)


@pytest.fixture
async def images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    serve(made, monkeypatch, (IMAGE, OWN))
    yield made
    await made.close()


async def test_a_pull_does_not_fail_with_the_registry_of_another_pull(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, joined = asyncio.Event(), asyncio.Event()

    async def fail(*_: object) -> None:
        begun.set()
        await joined.wait()
        raise Unavailable("bad.test is down")

    def progress(item: dict) -> None:
        if item["status"] == "Pulling fs layer":
            joined.set()

    download = images._source.return_value.download_blob
    download.side_effect = fail

    async def good() -> object:
        await begun.wait()
        serve(images, monkeypatch, (IMAGE, OWN))
        return await images.pull("good.test/app:1", progress=progress)

    bad = images.pull("bad.test/app:1")
    failure, pulled = await asyncio.gather(bad, good(), return_exceptions=True)
    assert (type(failure), download.call_count, pulled.id) == (Unavailable, 1, IMAGE.id)


async def test_a_container_counts_as_a_use_of_its_image(images: ImageService) -> None:
    await images.pull("good.test/app:1")
    used: list[str] = []
    images.on_use = used.append
    images.lower_dirs(IMAGE.id)
    assert used == [IMAGE.id]


async def test_a_push_does_not_choose_the_lost_blob_of_another_image(images: ImageService) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield layer({"f": b"1"})

    await images.pull("good.test/app:1")
    images._store.blob_path(IMAGE.layers[0]).unlink()
    record = images.get_record(await images.archives.import_image(chunks(), ""))
    assert images._store.has_all_layers(
        await images._pusher.compress_layers(record, lambda _: None)
    )


async def test_an_abandoned_download_does_not_hide_a_layer_from_nodes(images: ImageService) -> None:
    digest = images._store.put_blob(b"whole")
    images._store.partial_blob_path(digest).write_bytes(b"wh")
    assert [chunk async for chunk in images.serve_layer(digest, 0, whole=True)] == [b"whole"]
