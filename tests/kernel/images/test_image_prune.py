"""Prunes the images of a real store."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from common.clock import SystemClock
from common.config import DaemonConfig
from common.docker.image_reference import parse
from node.api.system.prune import PruneRoutes
from tests.support.registry import layer
from worker.engine.events import EventBus
from worker.images.image_service import ImageService
from worker.prune_protection import ResourcesUsedByTasks

pytestmark = pytest.mark.root


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    yield made
    await made.close()


async def imported(images: ImageService, architecture: str) -> str:
    async def chunks() -> AsyncIterator[bytes]:
        yield layer({"a": architecture.encode()})

    return await images.archives.import_image(chunks(), "", platform=f"linux/{architecture}")


async def left_by_prune(images: ImageService, filters: str = "") -> set[str]:
    clock = SystemClock()
    references = SimpleNamespace(image_users=lambda _: [])
    engine = SimpleNamespace(references=references, events=EventBus(clock))
    daemon: Any = SimpleNamespace(
        engine=engine, images=images, clock=clock, task_references=ResourcesUsedByTasks
    )
    await PruneRoutes(daemon).images(make_mocked_request("POST", f"/?filters={filters}"))
    return set(images.records())


async def test_all_platforms_of_an_image_stay_as_long_as_its_tag(images: ImageService) -> None:
    _, *joined = [await imported(images, one) for one in ("s390x", "amd64", "arm64")]
    await images.tag_multi_platform(joined, [parse("web:1")])
    assert await left_by_prune(images) == set(joined)
    assert await left_by_prune(images, '{"dangling":["false"]}') == set()


async def test_an_image_that_is_tagged_during_a_prune_stays(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    image, remove = await imported(images, "amd64"), images.remove

    async def tag_first(ref: str, **options: Any) -> object:
        await images.tag(image, "web")
        return await remove(ref, **options)

    monkeypatch.setattr(images, "remove", tag_first)
    assert await left_by_prune(images) == {image}
