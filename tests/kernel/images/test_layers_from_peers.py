"""Lets several nodes pull the same image at the same time, some of which fail."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.protocol.layer_peers import ImagePeer, choose_layer_source
from node.membership.peer_api.layer_transfer import PATH, LayerDownloadHandler
from tests.kernel.images.faulty_registry import (
    FaultyRegistry,
    Handler,
    answer_path,
    faulty,
)
from tests.support.registry import TestImage, layer
from worker.images.image_service import ImageService
from worker.images.registry.peer_layer_fetcher import LayerPeers
from worker.images.store import manifest as manifests

pytestmark = pytest.mark.root
__all__ = ["faulty"]


class Node:
    """A node's images, and its listener for other nodes.

    With `before`, a test can answer requests itself.
    """

    def __init__(self, name: str, images: ImageService) -> None:
        self.name = name
        self.images = images
        self.route = LayerDownloadHandler(images.serve_layer)
        self.address = ""
        self.before: Handler | None = None
        self.asked = 0

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked += 1
        if self.before is not None and (answer := await self.before(request)) is not None:
            return answer
        return await self.route.get(request)


class World:
    def __init__(self, nodes: list[Node], session: aiohttp.ClientSession) -> None:
        self.nodes = nodes
        self._session = session

    async def pull(self, name: str, *nodes: Node) -> None:
        holders = [
            ImagePeer(node_id=one.name, address=one.address, has=False) for one in self.nodes
        ]
        async with asyncio.TaskGroup() as group:
            for node in nodes or self.nodes:
                peers = LayerPeers(node.name, holders, self._ask)
                group.create_task(node.images.pull(name, peers=peers))

    @contextlib.asynccontextmanager
    async def _ask(
        self, node: ImagePeer, digest: str, offset: int, whole: bool
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        url = f"http://{node.address}/layers/{digest}?offset={offset}"
        async with self._session.get(url, raise_for_status=True) as response:
            yield response

    def in_charge(self, digest: str) -> Node:
        holders = [ImagePeer(node_id=one.name, address="", has=False) for one in self.nodes]
        chosen = choose_layer_source(digest, holders, "")
        return next(node for node in self.nodes if chosen and node.name == chosen.node_id)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for name in ("a", "b", "c"):
            images = ImageService(DaemonConfig(state_dir=tmp_path / name))
            await images.open()
            stack.push_async_callback(images.close)
            node = Node(name, images)
            app = web.Application()
            app.router.add_get(PATH, node.answer)
            runner = web.AppRunner(app, shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            node.address = f"127.0.0.1:{runner.addresses[0][1]}"
            nodes.append(node)
        session = await stack.enter_async_context(aiohttp.ClientSession(auto_decompress=False))
        yield World(nodes, session)


async def test_nodes_load_each_layer_only_once_from_the_registry(
    world: World, faulty: FaultyRegistry
) -> None:
    layers = [layer({f"f{number}": bytes(range(256)) * 9000}) for number in range(6)]
    faulty.image = TestImage(*layers, architecture=manifests.parse_platform().architecture)
    await world.pull(f"{faulty.host}/web")
    asked = [
        request.path.rpartition("/")[2] for request in faulty.seen if "/blobs/" in request.path
    ]
    assert sorted(digest for digest in asked if digest in faulty.image.layers) == sorted(
        faulty.image.layers
    )
    assert sum(node.asked for node in world.nodes) == 2 * len(layers)


async def test_a_layer_comes_from_the_registry_if_another_node_fails(
    world: World, faulty: FaultyRegistry
) -> None:
    digest = faulty.image.layers[0]
    forged = bytes(len(faulty.image.blobs[digest]))
    seed = world.in_charge(digest)
    first, second = (node for node in world.nodes if node is not seed)
    seed.before = answer_path("/layers/", lambda _: web.Response(body=forged))
    await world.pull(f"{faulty.host}/web", first)
    seed.before = answer_path("/layers/", lambda _: web.Response(status=503))
    await world.pull(f"{faulty.host}/web", second)
    assert len(faulty.blob_requests()) == 2
    for node in (first, second):
        assert node.images.get(faulty.image.id).layers
