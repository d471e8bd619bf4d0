"""Messages with which nodes get images from each other.

agent                            dispatcher
  ImagePeersRequest(task)  ───►
                        ◄──────  ImagePeers(task, nodes)
                        ◄──────  KeepImages(images)
  KeptImages(results)      ───►
node                             node, by mutual TLS at its cluster listener
  GET /layers/DIGEST    ──────►  sends the layer, even while it is still receiving it
  POST /images/offer    ──────►  ImageOffer, if it has an image under that name
"""

import hashlib
from collections.abc import Sequence

import msgspec

HOLDERS_MAX = 16  # maximum number of nodes from one service, or with one image, in a message
OFFER_PATH = "/images/offer"


class ImagePeersRequest(msgspec.Struct, frozen=True, kw_only=True, tag="holders"):
    """Ask which nodes have or are pulling the image of the asking node's task `task_id`."""

    task_id: str


class ImagePeer(msgspec.Struct, frozen=True, kw_only=True):
    """A node that has the image (`has` is true), or is still pulling it.

    `address` is HOST:PORT of the node's cluster listener.
    """

    node_id: str
    address: str
    has: bool


class ImagePeers(msgspec.Struct, frozen=True, kw_only=True, tag="holders-are"):
    """Nodes that have the image, or are still pulling it.

    The asking node may be one of them. If possible, all nodes with tasks of the same service get
    the same list.
    """

    task_id: str
    nodes: tuple[ImagePeer, ...] = ()


class ImageOfferRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Ask a node of the same `platform` for its image `name`, which has a digest."""

    name: str
    platform: str


class ImageOffer(msgspec.Struct, frozen=True, kw_only=True):
    """A node's image. Its manifests and configuration can be read like layers."""

    id: str
    size: int  # bytes on the disk, packed and unpacked
    users: tuple[str, ...] | None  # who has proved a right to it there; None: it is open to all

    def is_open_to(self, stack: str) -> bool:
        return self.users is None or stack in self.users


class SpareImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image that services of `stacks` need, and the `nodes` that have it."""

    name: str
    stacks: tuple[str, ...] = ()
    nodes: tuple[ImagePeer, ...] = ()


class KeepImages(msgspec.Struct, frozen=True, kw_only=True, tag="keep-images"):
    """All images of which a node should keep a spare copy."""

    images: tuple[SpareImage, ...] = ()
    # What the specs of all services name: a node keeps those that it has.
    of_services: tuple[str, ...] | None = None


class KeptImages(msgspec.Struct, frozen=True, kw_only=True, tag="images-kept"):
    """Whether the node has each of these images, by name. Those that it is getting are left out."""

    is_kept: dict[str, bool] = {}


def choose_layer_source(digest: str, nodes: Sequence[ImagePeer], own_id: str) -> ImagePeer | None:
    """Return the node from which the node `own_id` gets a layer, or None for the registry.

    For each layer, the node with the highest `weight` is responsible. It gets the layer from a node
    that has the whole image or, if there is none, from the registry. All other nodes get the layer
    from the responsible node. So the registry usually sends each layer only once.

    Nodes that are in their own list `nodes` never wait for each other in a circle: each of them
    waits only for a node with a higher `weight`, or for a node that has the whole image.
    """

    def weight(node: ImagePeer) -> bytes:
        return hashlib.sha256(f"{digest} {node.node_id}".encode()).digest()

    in_charge = max(nodes, key=weight, default=None)
    if in_charge is None or in_charge.node_id != own_id:
        return in_charge
    others = [node for node in nodes if node.has and node.node_id != own_id]
    return max(others, key=weight, default=None)
