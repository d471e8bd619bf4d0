"""Tests images for several platforms on a node that runs only one of them."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from common.config import DaemonConfig
from common.docker.image_reference import parse
from tests.support.registry import TestImage, digest, layer
from tests.unit.worker.images.sample_images import OTHER, OWN, imported, serve
from worker.agent.task_images import TaskImages, tag_to_look_up
from worker.images.image_service import ImageService

pytestmark = pytest.mark.real_time


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    yield made
    await made.close()


async def built(images: ImageService) -> set[str]:
    ids = [await imported(images, f"linux/{name}") for name in (OWN, OTHER)]
    await images.tag_multi_platform(ids, [parse("team/web:1")])
    return set(ids)


async def test_tasks_ask_no_registry_for_a_build_that_was_never_pushed(
    images: ImageService,
) -> None:
    await built(images)
    assert tag_to_look_up("team/web:1", images.get("team/web:1")) is None


async def test_a_build_keeps_its_platforms_when_its_shared_name_expires(
    images: ImageService,
) -> None:
    ids = await built(images)
    name = await images.write_shared_manifest(["team/web:1"], parse("shoal.invalid/web"))
    await images.remove_shared([name.digest], lambda _: ())
    assert set(images.records()) == ids
    assert not images.has_repo_digest(name.full_name)


async def test_a_pull_for_another_platform_leaves_tasks_their_image(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, other = (TestImage(layer({name: b""}), architecture=name) for name in (OWN, OTHER))
    pinned = f"base@{serve(images, monkeypatch, (own, OWN), (other, OTHER))}"
    await images.pull("base:1")
    await images.pull("base:1", platform=OTHER)
    assert (images.get("base:1").id, images.get(pinned).id) == (other.id, own.id)


async def test_a_tag_stands_for_the_platforms_of_the_last_build(images: ImageService) -> None:
    own, first, second = [await imported(images, f"linux/{name}") for name in (OWN, OTHER, "mips")]
    for other in (first, second, first):
        await images.tag_multi_platform([own, other], [parse("team/web:1")])
        assert await images.multi_platform_image_ids() == {own, other}


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_task_does_not_get_what_was_pulled_for_another_platform(
    images: ImageService, monkeypatch: pytest.MonkeyPatch, is_pinned: bool
) -> None:
    own, other = (TestImage(layer({name: b""}), architecture=name) for name in (OWN, OTHER))
    both = serve(images, monkeypatch, (own, OWN), (other, OTHER))
    monkeypatch.setattr(images, "remote_digest", AsyncMock(return_value=both))
    await images.pull("base:1", platform=OTHER)
    name = f"base:1@{both}" if is_pinned else "base:1"
    await TaskImages(images).ensure_pulled(name, None, AsyncMock(return_value=None))
    assert images.get(name).id == own.id


async def test_a_task_gets_another_platform_if_the_image_has_no_better_one(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node may have an emulator."""
    other = TestImage(architecture=OTHER)
    only = serve(images, monkeypatch, (other, OTHER))
    monkeypatch.setattr(images, "remote_digest", AsyncMock(return_value=only))
    await images.pull("base:1", platform=OTHER)
    await TaskImages(images).ensure_pulled(f"base@{only}", None, AsyncMock(return_value=None))
    assert images.get(f"base@{only}").id == other.id


async def test_each_name_pushes_the_images_of_its_own_build(
    images: ImageService, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, first, second = [await imported(images, f"linux/{name}") for name in (OWN, OTHER, "mips")]
    await images.tag_multi_platform([own, first], [parse("team/web:1")])
    await images.tag_multi_platform([own, second], [parse("team/web:2")])
    await images.add_tags(own, [parse("team/web:alone")])
    await images.tag("team/web:1", "team/web:copy")
    await images.remove("team/web:1", False, lambda _: ())
    assert await images.multi_platform_image_ids() == {own, first, second}
    monkeypatch.setattr(images._registries, "open_uploader", AsyncMock(return_value=AsyncMock()))
    for tag, expected in {"copy": {own, first}, "2": {own, second}, "alone": {own}}.items():
        push = AsyncMock(return_value=(images.get_record(own), digest(b"")))
        monkeypatch.setattr(images._pusher, "push", push)
        await images.push("team/web", tag)
        assert {call.args[2].id for call in push.call_args_list} == expected
