"""Keeps copies of images that run on other nodes, so that they outlive those and their registry.

The leader names the images in each session (`manager/dispatcher/spare_images.py`). They
come only from other nodes, so this node gets no login, and the registry no request.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from common.asyncio_tasks import read_in_thread
from common.disk.disk_space import read_disk_space
from common.errors import NotFound, ShoalError, Unavailable, describe_error
from common.protocol.layer_peers import ImagePeer, KeepImages, KeptImages, SpareImage
from common.waiting import wait_for_event
from worker.images.image_service import ImageService
from worker.images.registry.peer_layer_fetcher import LayerPeers

CHECK_S = 60.0  # a copy that was removed by hand is missed after this time at most

log = logging.getLogger(__name__)


class SpareImageKeeper:
    """Gets this node's spare copies, one at a time, and reports which it has."""

    def __init__(
        self, images: ImageService, peers: Callable[[Sequence[ImagePeer]], LayerPeers]
    ) -> None:
        self._images = images
        self._peers = peers
        self._wanted: tuple[SpareImage, ...] = ()
        self._is_kept: dict[str, bool] = {}  # by name; missing until the first attempt has ended
        self._has_request = asyncio.Event()
        self._has_result = asyncio.Event()

    def on_request(self, request: KeepImages) -> None:
        self._wanted = request.images
        names = frozenset(image.name for image in request.images)
        self._images.spare_names = names
        self._images.service_images = request.of_services
        self._is_kept = {name: True for name in names if self._is_kept.get(name)}
        self._has_request.set()

    async def run(self) -> None:
        """Look after the copies until cancelled."""
        try:
            while True:
                self._has_request.clear()
                for image in self._wanted:
                    if image.name in self._images.spare_names:
                        self._record(image.name, is_kept=await self._try_to_keep(image))
                await wait_for_event(self._has_request, CHECK_S)
        finally:
            self._images.spare_names = frozenset()

    async def report(self, send: Callable[[KeptImages], Awaitable[None]]) -> None:
        """Send the results so far, which a new leader does not know, and then each change."""
        while True:
            self._has_result.clear()
            if self._is_kept:
                await send(KeptImages(is_kept=dict(self._is_kept)))
            await self._has_result.wait()

    def _record(self, name: str, *, is_kept: bool) -> None:
        if name in self._images.spare_names and self._is_kept.get(name) is not is_kept:
            self._is_kept[name] = is_kept
            self._has_result.set()

    async def _try_to_keep(self, image: SpareImage) -> bool:
        try:
            await self._keep(image)
        except (ShoalError, OSError) as error:
            log.info(
                "cannot keep a spare copy of an image",
                extra={"image": image.name, "why": describe_error(error)},
            )
            return False
        except Exception:  # the agent also works without the copy
            log.exception("cannot keep a spare copy of image %s", image.name)
            return False
        return True

    async def _keep(self, image: SpareImage) -> None:
        peers = self._peers(image.nodes)
        try:
            self._images.on_use(self._images.get(image.name).id)
        except NotFound:
            await self._copy(image.name, peers)
        for stack in image.stacks:
            await self._images.adopt_access(image.name, stack, peers)

    async def _copy(self, name: str, peers: LayerPeers) -> None:
        offer = await peers.find_offer(name)
        if offer is None:
            raise Unavailable("no node offers it")
        space = await read_in_thread(read_disk_space, self._images.directory)
        # A pull asks for room for up to twice this size, and a copy is worth no deletion.
        needs_reclaim = space.free - 2 * offer.size < 2 * space.reserved_bytes
        if needs_reclaim or space._replace(free=space.free - offer.size).is_low:
            raise Unavailable("the disk would be nearly full")
        await self._images.pull_from_nodes(name, offer, peers)
