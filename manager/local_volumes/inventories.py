"""Stores which local volumes the nodes have, as their agents report it."""

from functools import partial

from msgspec.structs import replace

from common.model.node import Node, VolumeInventory
from manager.dispatcher.volume_requests import VolumeRequests
from manager.specs import homes
from manager.store.store import Store, Tx


class Inventories:
    """Writes the inventories that agents report during their sessions, while this manager leads."""

    def __init__(self, store: Store, reports: VolumeRequests) -> None:
        self._store = store
        self._reports = reports

    async def run(self) -> None:
        """Run until cancelled. Raises the errors of the store."""
        while True:
            node_id, inventory = await self._reports.next_inventory()
            await self._store.update(partial(store_inventory, node_id, inventory))


def store_inventory(node_id: str, inventory: VolumeInventory | None, tx: Tx) -> None:
    """Store a change that a node reports while it is connected."""
    if (node := tx.get(Node, node_id)) is not None:
        tx.put(replace(node, volumes=inventory))
        homes.note_changes(tx, node, inventory, was_connected=True)
