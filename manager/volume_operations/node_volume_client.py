"""Asks nodes about their volumes, and has them copied and renamed."""

from collections.abc import Callable

from common.errors import Conflict
from common.model.node import Node
from common.protocol.local_volumes import (
    LIST,
    PULL,
    ImagePull,
    LocalVolume,
    VolumeReply,
    VolumeRequest,
)
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.queries.nodes import hostname_or_id

NAMES_MAX = 20  # number of names that are tried for an old copy: NAME, NAME-2, NAME-3 …


class NodeVolumeClient:
    """All methods raise Conflict if the node refuses, and Unavailable if it does not answer."""

    def __init__(self, requests: VolumeRequests) -> None:
        self._requests = requests

    async def request(
        self,
        node_id: str,
        action: str,
        volume: str,
        progress: Callable[[VolumeReply], object] = lambda _: None,
        *,
        move_id: str = "",
        peer: str = "",
        address: str = "",
        new_name: str = "",
        old_name: str = "",
        paths: tuple[str, ...] = (),
    ) -> VolumeReply:
        request = VolumeRequest(
            request_id="",
            action=action,
            name=volume,
            move_id=move_id,
            peer=peer,
            address=address,
            new_name=new_name,
            old_name=old_name,
            paths=paths,
        )
        return await self._requests.request(node_id, request, progress)

    async def pull_image(self, node_id: str, image: ImagePull, peer: str, address: str) -> None:
        """Have a node pull and unpack `image`. The node `peer` at `address` may have its layers."""
        request = VolumeRequest(request_id="", action=PULL, image=image, peer=peer, address=address)
        await self._requests.request(node_id, request, lambda _: None)

    async def inspect_volume(self, node_id: str, volume: str) -> LocalVolume | None:
        """Return the node's description of `volume`, or None if it has no such volume."""
        reply = await self.request(node_id, LIST, volume)
        return reply.volumes[0] if reply.volumes else None

    async def measure_volume(self, node_id: str, volume: str) -> int:
        """Return the bytes that a copy of `volume` needs, even if counting them takes long."""
        request = VolumeRequest(request_id="", action=LIST, name=volume, is_patient=True)
        reply = await self._requests.request(node_id, request, lambda _: None)
        return sum(max(one.size, one.allocated) for one in reply.volumes)

    async def available_bytes(self, node_id: str) -> int:
        """Return the bytes that a restore may write on a node."""
        # No volume has this name, so none is measured.
        reply = await self.request(node_id, LIST, "/")
        return max(reply.free_bytes - reply.reserved_bytes, 0)

    async def unused_volume_name(self, node: Node, wanted: str) -> str:
        """Return a name that no volume of `node` has: `wanted`, shortened or numbered if needed."""
        base = wanted[:240]
        for number in range(1, NAMES_MAX + 1):
            name = base if number == 1 else f"{base}-{number}"
            if await self.inspect_volume(node.id, name) is None:
                return name
        raise Conflict(
            f"node {hostname_or_id(node)} keeps {NAMES_MAX} volumes {base}-…; remove some of them: "
            f"shoal volume rm --node {hostname_or_id(node)} {base}"
        )
