"""A stack whose role has chosen a private image must prove its right to the node's copy."""

import asyncio
import base64
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.errors import Forbidden
from common.model.image import RegistryAuth
from tests.kernel.images.faulty_registry import FaultyRegistry, faulty
from tests.support.registry import digest, layer
from worker.agent.task_images import TaskImages
from worker.images.image_service import ImageService

__all__ = ["faulty"]

pytestmark = pytest.mark.root
LOGIN = RegistryAuth(username="someone", password="secret")
WRONG = RegistryAuth(username="someone", password="other")


class Node:
    """A node, and a registry that wants `password`; None makes it public."""

    def __init__(self, directory: Path, registry: FaultyRegistry) -> None:
        self._config, self.registry = DaemonConfig(state_dir=directory), registry
        self.images, self.name = ImageService(self._config), f"{registry.host}/app:1"
        self.password: str | None = LOGIN.password
        self.is_down = False
        registry.before = self._answer

    async def _answer(self, request: web.Request) -> web.Response | None:
        if self.is_down:
            return web.Response(status=404)
        wanted = "Basic " + base64.b64encode(f"someone:{self.password}".encode()).decode()
        if self.password is None or request.headers.get("Authorization") == wanted:
            return None
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="test"'})

    async def restart(self) -> None:
        await self.images.close()
        self.images = ImageService(self._config)
        await self.images.open()

    async def task(self, stack: str, auth: RegistryAuth | None = None, name: str = "") -> None:
        tasks = TaskImages(self.images)
        await tasks.ensure_pulled(name or self.name, auth, lambda: asyncio.sleep(0), stack)
        await tasks.check_access(name or self.name, auth, lambda: asyncio.sleep(0), stack)


@pytest.fixture
async def node(faulty: FaultyRegistry, tmp_path: Path) -> AsyncIterator[Node]:
    made = Node(tmp_path, faulty)
    await made.images.open()
    yield made
    await made.images.close()


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("is_down", [False, True])
async def test_no_name_of_a_private_image_opens_it(
    node: Node, by_hand: bool, is_down: bool
) -> None:
    await (node.images.pull(node.name, LOGIN) if by_hand else node.task("rival", LOGIN))
    await node.images.tag(node.name, "other:2")
    await node.restart()
    node.is_down = is_down
    pinned = f"{node.name}@{digest(node.registry.image.manifest)}"
    for name in (node.name, pinned, "other:2", node.registry.image.id):
        for auth in (None, WRONG):
            with pytest.raises(Forbidden, match=r"stack shop has not proved.*--with-registry-auth"):
                await node.task("shop", auth, name)


async def test_a_login_goes_only_to_the_repository_that_it_is_for(node: Node) -> None:
    await node.images.pull(node.name, LOGIN)
    await node.images.tag(node.name, "other:2")
    node.registry.seen.clear()
    with pytest.raises(Forbidden, match="another repository"):
        await node.task("shop", LOGIN, "other:2")
    assert not any("Authorization" in request.headers for request in node.registry.seen)


@pytest.mark.parametrize("first", ["shop", "rival"])
async def test_a_stack_proves_its_right_only_once(node: Node, first: str) -> None:
    await node.task(first, LOGIN)
    await node.task("shop", LOGIN)
    await node.restart()
    node.password = "changed"
    await node.task("shop", LOGIN)
    node.is_down = True
    await node.task("shop")
    with pytest.raises(Forbidden):
        await node.task("blog", LOGIN)


@pytest.mark.parametrize("first", [None, LOGIN])
async def test_a_public_image_needs_no_proof(node: Node, first: RegistryAuth | None) -> None:
    node.password = None
    await node.task("rival", first)
    await node.images.pull(node.name, LOGIN)
    node.is_down = True
    await node.task("shop")


async def test_an_image_that_has_become_public_is_open_to_all(node: Node) -> None:
    await node.task("rival", LOGIN)
    node.password = None
    await node.task("shop")
    node.is_down = True
    await node.task("blog")


async def test_imported_and_loaded_images_need_no_proof(node: Node) -> None:
    async def files() -> AsyncIterator[bytes]:
        yield layer({"f": b"made here"})

    await node.images.archives.import_image(files(), "made:1")
    await node.images.pull(node.name, LOGIN)
    await node.images.archives.load(node.images.archives.save([node.name]))
    node.is_down = True
    await node.task("shop", name="made:1")
    await node.task("shop")


@pytest.mark.parametrize("has_names", [True, False])
async def test_a_private_image_stays_private_without_the_index(
    node: Node, tmp_path: Path, has_names: bool
) -> None:
    await node.task("rival", LOGIN)
    for path in (tmp_path / "images").glob("index.json*"):
        path.write_bytes(b"x" + path.read_bytes() if has_names else b"")
    await node.restart()
    await node.task("rival", LOGIN)
    with pytest.raises(Forbidden, match="has not proved"):
        await node.task("shop")
    node.password = None
    await node.task("shop")
