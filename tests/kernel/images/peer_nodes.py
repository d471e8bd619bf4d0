"""Three image stores that reach each other on loopback, as the nodes of a cluster do."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.protocol.layer_peers import (
    ImageOffer,
    ImageOfferRequest,
    ImagePeer,
    choose_layer_source,
)
from node.membership.peer_api.layer_transfer import PATH, LayerDownloadHandler
from tests.kernel.images.faulty_registry import (
    Handler,
)
from worker.images.image_service import ImageService
from worker.images.registry.peer_layer_fetcher import LayerPeers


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
        self.is_dead = False

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked += 1
        if self.is_dead:
            await asyncio.Event().wait()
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
                peers = LayerPeers(node.name, holders, self._ask, self._ask_offer)
                group.create_task(node.images.pull(name, peers=peers))

    def peers(self, node: Node, *holders: Node) -> LayerPeers:
        """Return what `node` learns if the leader takes `holders` to have an image."""
        nodes = [ImagePeer(node_id=each.name, address=each.address, has=True) for each in holders]
        return LayerPeers(node.name, nodes, self._ask, self._ask_offer)

    async def _ask_offer(self, peer: ImagePeer, request: ImageOfferRequest) -> ImageOffer:
        node = next(each for each in self.nodes if each.name == peer.node_id)
        if node.is_dead:
            await asyncio.Event().wait()
        return node.images.offer(request)

    @contextlib.asynccontextmanager
    async def _ask(
        self, node: ImagePeer, digest: str, offset: int, whole: bool
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        url = f"http://{node.address}/layers/{digest}?offset={offset}{'&whole=1' if whole else ''}"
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
