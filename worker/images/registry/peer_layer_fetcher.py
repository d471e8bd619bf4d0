"""Finds images on other nodes of the cluster, and downloads their layers."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import aiohttp

from common.asyncio_tasks import cancel_and_wait, run_in_thread_shielded
from common.errors import Invalid, ShoalError
from common.protocol.layer_peers import (
    ImageOffer,
    ImageOfferRequest,
    ImagePeer,
    choose_layer_source,
)
from worker.images.registry.blob_writer import open_partial_blob, receive_blob
from worker.images.store.content_store import DiskFull
from worker.images.store.manifest import Descriptor, parse_platform
from worker.images.store.singleflight import Report

# Simultaneous downloads of one image's layers from other nodes. Downloads from the registry are
# counted separately.
_DOWNLOADS = 4
OFFER_S = 3.0  # how long to wait for nodes that may have died just now

log = logging.getLogger(__name__)

Ask = Callable[[ImagePeer, str, int, bool], AbstractAsyncContextManager[aiohttp.ClientResponse]]
"""Opens another node's layer at an offset. The last argument asks for complete layers only."""
AskOffer = Callable[[ImagePeer, ImageOfferRequest], Awaitable[ImageOffer]]


class LayerPeers:
    """The nodes that have the layers of one image, or are still pulling them."""

    def __init__(
        self, own_id: str, nodes: Sequence[ImagePeer], ask: Ask, ask_offer: AskOffer
    ) -> None:
        self._own_id = own_id
        self._nodes = list(nodes)
        self.ask = ask
        self._ask_offer = ask_offer
        self._slots = asyncio.Semaphore(_DOWNLOADS)

    @property
    def nodes_with_image(self) -> list[ImagePeer]:
        """The other nodes that have the whole image."""
        return [node for node in self._nodes if node.has and node.node_id != self._own_id]

    async def find_offer(
        self, name: str, accepts: Callable[[ImageOffer], bool] = lambda _: True
    ) -> ImageOffer | None:
        """Return the first acceptable offer of the image `name`, or None.

        Its node becomes the first of `nodes_with_image`, because others may have died.
        """
        request = ImageOfferRequest(name=name, platform=str(parse_platform()))

        async def ask(node: ImagePeer) -> ImageOffer | None:
            with contextlib.suppress(ShoalError, TimeoutError):
                async with asyncio.timeout(OFFER_S):
                    offer = await self._ask_offer(node, request)
                if accepts(offer):
                    self._nodes.sort(key=node.__ne__)
                    return offer
            return None

        async with asyncio.TaskGroup() as group:
            asking = [group.create_task(ask(node)) for node in self.nodes_with_image]
            for answer in asyncio.as_completed(asking):
                if accepted := await answer:
                    await cancel_and_wait(*asking)
                    return accepted
        return None

    async def fetch_layer(self, descriptor: Descriptor, path: Path, report: Report) -> bool:
        """Download a layer from another node, and return whether that succeeded.

        If the connection breaks, the received part is kept, and the rest comes from the registry.
        A node that has failed is not asked again. Raises DiskFull.
        """
        node = choose_layer_source(descriptor.digest, self._nodes, self._own_id)
        if node is None:
            return False
        async with self._slots:
            # If the chosen node has failed meanwhile, do not ask a different one. That one could
            # wait for layers of this node, and then both nodes would wait for each other.
            return node in self._nodes and await self._fetch(node, descriptor, path, report)

    async def _fetch(
        self, node: ImagePeer, descriptor: Descriptor, path: Path, report: Report
    ) -> bool:
        growing = await open_partial_blob(path, descriptor)
        try:
            async with self.ask(node, descriptor.digest, growing.size, node.has) as response:
                await receive_blob(response, growing, f"node {node.node_id}", report)
            if growing.digest == descriptor.digest:
                return True
            raise Invalid(f"it sent {growing.digest}")
        except DiskFull:
            raise
        except (ShoalError, aiohttp.ClientError, TimeoutError, OSError) as error:
            if isinstance(error, Invalid):
                await run_in_thread_shielded(lambda: path.unlink(missing_ok=True))
            log.info(
                "another node did not send a layer, so it is downloaded from the registry",
                extra={"layer": descriptor.digest, "asked": node.node_id, "why": str(error)},
            )
            if node in self._nodes:
                self._nodes.remove(node)
            return False
        finally:
            await run_in_thread_shielded(growing.close)
