"""Gets the images of tasks from a registry in which tags move, and which sometimes fails."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.errors import NotFound
from common.model.image import RegistryAuth
from tests.kernel.images.faulty_registry import FaultyRegistry, faulty
from tests.support.registry import TestImage, digest, layer
from worker.agent import task_images
from worker.images.image_service import ImageService
from worker.images.store import manifest as manifests

__all__ = ["faulty"]

pytestmark = pytest.mark.root
NEWER = TestImage(layer({"f": b"newer"}), architecture=manifests.parse_platform().architecture)


class Node:
    """A node that has pulled the image `name`."""

    def __init__(self, images: ImageService, name: str) -> None:
        self.images, self.name = images, name
        self._tasks = task_images.TaskImages(images)

    async def task(self, name: str = "", auth: RegistryAuth | None = None) -> str:
        """Return the id of the image that a new task gets."""
        await self._tasks.ensure_pulled(name or self.name, auth, lambda: asyncio.sleep(0))
        return self.images.get(name or self.name).id


@pytest.fixture
async def node(faulty: FaultyRegistry, tmp_path: Path) -> AsyncIterator[Node]:
    async def with_digests(request: web.Request) -> web.Response | None:
        headers = {"Docker-Content-Digest": digest(faulty.image.manifest)}
        return web.Response(headers=headers) if request.method == "HEAD" else None

    faulty.before = with_digests
    images = ImageService(DaemonConfig(state_dir=tmp_path))
    await images.open()
    made = Node(images, f"{faulty.host}/app:latest")
    await made.task()
    faulty.seen.clear()
    yield made
    await images.close()


def methods(registry: FaultyRegistry) -> list[str]:
    return [request.method for request in registry.seen]


async def test_tasks_that_start_together_ask_once(node: Node, faulty: FaultyRegistry) -> None:
    assert set(await asyncio.gather(*(node.task() for _ in range(50)))) == {faulty.image.id}
    assert methods(faulty) == ["HEAD"]


async def test_tasks_get_the_image_to_which_the_tag_has_moved(
    node: Node, faulty: FaultyRegistry
) -> None:
    for image in (NEWER, faulty.image):
        faulty.image = image
        assert set(await asyncio.gather(*(node.task() for _ in range(50)))) == {image.id}
    assert methods(faulty).count("GET") == 3  # one manifest, one configuration and one layer


async def test_a_registry_without_digests_is_asked_for_the_manifest(
    node: Node, faulty: FaultyRegistry
) -> None:
    faulty.before, faulty.image = None, NEWER
    assert await node.task() == NEWER.id


async def test_ids_digests_and_local_images_need_no_registry(
    node: Node, faulty: FaultyRegistry
) -> None:
    old, pinned = faulty.image.id, digest(faulty.image.manifest)
    faulty.image = NEWER
    await node.images.tag(old, f"{faulty.host}/tagged-here:1")
    names = (old, old[7:], old[7:19], f"{node.name}@{pinned}", f"{faulty.host}/tagged-here:1")
    assert {await node.task(name) for name in names} == {old}

    async def files() -> AsyncIterator[bytes]:
        yield layer({"f": b"not pushed yet"})

    made_here = await node.images.archives.import_image(files(), node.name)
    assert await node.task() == made_here
    assert faulty.seen == []


@pytest.mark.parametrize(("part", "status"), [("manifests", 404), ("/", 403), ("blobs", 404)])
async def test_the_nodes_image_is_used_if_the_registry_refuses(
    node: Node, faulty: FaultyRegistry, caplog: pytest.LogCaptureFixture, part: str, status: int
) -> None:
    async def refuse(request: web.Request) -> web.Response | None:
        return web.Response(status=status) if part in request.path else None

    old, faulty.before, faulty.image = faulty.image.id, refuse, NEWER
    assert await node.task() == old
    assert "may be outdated" in caplog.text
    with pytest.raises(NotFound):
        await node.task(f"{faulty.host}/missing:1")


async def test_a_registry_that_hangs_gets_less_time_afterwards(
    node: Node,
    faulty: FaultyRegistry,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old, faulty.image = faulty.image.id, NEWER
    faulty.before = lambda _: asyncio.Future()
    with monkeypatch.context() as patch:
        patch.setattr(task_images, "ANSWER_S", 0.02)
        patch.setattr(task_images, "BRIEF_S", 0.01)
        assert [await node.task(), await node.task()] == [old, old]
    limits = [line.rpartition("within ")[2] for line in caplog.messages if "outdated" in line]
    assert limits == ["0.02 s", "0.01 s"]
    monkeypatch.setattr(task_images, "BRIEF_S", 60)
    faulty.before = None
    assert await node.task() == NEWER.id


async def test_each_task_asks_with_its_own_credentials(node: Node, faulty: FaultyRegistry) -> None:
    async def private(request: web.Request) -> web.Response | None:
        challenge = {"WWW-Authenticate": 'Basic realm="test"'}
        known = "Authorization" in request.headers
        return None if known else web.Response(status=401, headers=challenge)

    faulty.before, faulty.image = private, NEWER
    login = RegistryAuth(username="someone", password="secret")
    _, allowed = await asyncio.gather(node.task(), node.task(auth=login))
    assert allowed == NEWER.id
