"""Connects containers that are not tasks to the cluster's networks, when their nodes request it.

The requests are written to the store, and the allocator assigns the addresses. If no address is
free, the agent gets an error, and the attachment is deleted.
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from common.errors import Conflict, Forbidden, Invalid, NotFound, ShoalError, Unavailable
from common.ids import is_id
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.protocol.network_attachments import Attach, AttachFailed, Detach
from common.wire.message_stream import StreamClosed
from manager.queries.lookup import find_network
from manager.store.store import Store, Tx, View

QUEUED_MAX = 10_000  # maximum number of requests that wait to be written to the store
# Maximum number of attachments per node. A node has addresses for about 1,000 containers, and each
# of them may use several networks.
ATTACHMENTS_MAX = 5_000
ALIASES_MAX = 100
# Maximum number of characters in the name of a network, and in an address
NETWORK_MAX, ADDRESS_MAX = 64, 45
# Maximum number of attachments and aliases in one request. When a transaction has reached this
# number, no further request is added to it.
PER_TX = 500
_NAME = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,252}")

Request = tuple[str, Attach | Detach]  # node id, and a request from this node


class AttachmentQueue:
    """Stores the nodes' requests to connect containers to networks of the cluster.

    Many requests are stored in one transaction, in the order in which they arrived.
    """

    def __init__(self, store: Store, tell: Callable[[str, AttachFailed], object]) -> None:
        """`tell(node_id, message)` sends a message to the agent of a node, if it is connected."""
        self._store = store
        self._tell = tell
        self._asked: deque[Request] = deque()
        self._news = asyncio.Event()

    def enqueue(self, node_id: str, message: Attach | Detach) -> None:
        """Add a request to the queue.

        Raises StreamClosed if the queue is full, or if the request is too large.
        """
        if len(self._asked) >= QUEUED_MAX or _weight(message) > PER_TX:
            raise StreamClosed("too many requests to connect containers to networks")
        self._asked.append((node_id, message))
        self._news.set()

    def observe(self, item: ContainerAttachment) -> None:
        """If the allocator refused the attachment `item`, tell the agent and delete `item`."""
        if item.error:
            self._tell(item.node_id, _failed(item.id, Conflict(item.error)))
            self._asked.append((item.node_id, Detach(ids=(item.id,))))
            self._news.set()

    async def run(self) -> None:
        """Write the agents' requests to the store, until cancelled.

        Raises the errors of Store.update, for example if this manager stops leading.
        """
        while True:
            await self._news.wait()
            self._news.clear()
            while self._asked:
                some = self._next()
                refused = await self._store.update(partial(store_attachments, asked=some))
                for node_id, refusal in refused:
                    self._tell(node_id, refusal)

    def _next(self) -> list[Request]:
        """Remove the requests for the next transaction from the queue, and return them."""
        some, weight = [self._asked.popleft()], 0
        while self._asked and (weight := weight + _weight(some[-1][1])) < PER_TX:
            some.append(self._asked.popleft())
        return some


def _weight(message: Attach | Detach) -> int:
    return len(message.ids) if isinstance(message, Detach) else 1 + len(message.aliases)


def store_attachments(tx: Tx, asked: Iterable[Request]) -> list[tuple[str, AttachFailed]]:
    """Store new attachments and delete old ones, as the nodes requested.

    Return an error message for each refused request, with the id of its node.
    """
    refused = []
    for node_id, message in asked:
        if isinstance(message, Detach):
            for id in message.ids:
                item = tx.get(ContainerAttachment, id)
                if item is not None and item.node_id == node_id:
                    tx.delete(ContainerAttachment, id)
            continue
        try:
            _attach(tx, node_id, message)
        except ShoalError as error:
            refused.append((node_id, _failed(message.id, error)))
    return refused


def delete_node_attachments(tx: Tx, node_id: str) -> None:
    """Delete the network attachments of the node's containers that are not tasks."""
    for item in tx.find(ContainerAttachment, node_id=node_id):
        tx.delete(ContainerAttachment, item.id)


def _attach(tx: Tx, node_id: str, asked: Attach) -> None:
    """Create or update an attachment. Raises ShoalError if it is refused."""
    _check(asked)
    node = tx.get(Node, node_id)
    if node is None:
        raise NotFound(f"node {node_id} is not in the cluster")
    known = tx.get(ContainerAttachment, asked.id)
    if known is not None:
        if known.node_id != node_id:
            raise Conflict(f"attachment {asked.id} belongs to another node")
        if known.error:
            raise Conflict(known.error)
        tx.put(replace(known, name=asked.name, aliases=asked.aliases, boot_id=node.boot_id))
        return
    if len(tx.find(ContainerAttachment, node_id=node_id)) >= ATTACHMENTS_MAX:
        raise Unavailable(f"the containers of this node have {ATTACHMENTS_MAX} attachments already")
    network = find_attachable_network(tx, asked.network)
    item = ContainerAttachment(
        id=asked.id,
        node_id=node_id,
        boot_id=node.boot_id,
        network_id=network.id,
        on_node=network.is_node_local,
        container_id=asked.container_id,
        name=asked.name,
        aliases=asked.aliases,
        wish=asked.address,
        wish6=asked.address6,
    )
    tx.put(item)


def find_attachable_network(view: View, ref: str) -> Network:
    """Return the network with this id or name, if containers that are not tasks may use it.

    Raises NotFound if no network matches, Invalid if several match, and Forbidden if only services
    may use the network.
    """
    network = find_network(view, ref)
    if not network.spec.attachable:
        name = network.spec.name
        raise Forbidden(
            f"Could not attach to network {name}: network {name} not manually attachable; "
            "only services can use it, unless it is created with --attachable"
        )
    return network


def _check(asked: Attach) -> None:
    """Check the fields of a request, because a faulty agent may not have done so.

    Raises Invalid.
    """
    names = (asked.container_id, asked.name, *asked.aliases)
    if not is_id(asked.id) or len(asked.aliases) > ALIASES_MAX:
        raise Invalid("the attachment has no valid id, or too many names")
    if not all(_NAME.fullmatch(name) for name in names):
        raise Invalid(f"attachment {asked.id} has an invalid name")
    if len(asked.network) > NETWORK_MAX or len(asked.address + asked.address6) > 2 * ADDRESS_MAX:
        raise Invalid(f"attachment {asked.id} has an invalid network or address")


def _failed(id: str, error: ShoalError) -> AttachFailed:
    return AttachFailed(id=id, error=str(error), status=error.http_status)
