"""Stores which local volumes the nodes have, as their agents report it."""

from functools import partial

from msgspec.structs import replace

from common.model.node import Node, VolumeInventory
from common.model.volume import VolumeHome
from manager.dispatcher.volume_requests import VolumeRequests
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
    """Store a change that a node reports while it is connected.

    If a volume is gone, a user has deleted it, so its next task may create it again. That is not so
    for a volume that is missing when the node connects, as after the loss of a disk.
    """
    if (node := tx.get(Node, node_id)) is None:
        return
    tx.put(replace(node, volumes=inventory))
    if node.volumes is None or inventory is None:
        return
    before, after = set(node.volumes.plain), set(inventory.plain)
    for name in sorted(before - after):
        # Moves and restores rename a volume, and keep its name in front.
        if not any(new.startswith(f"{name}.") for new in after - before):
            for home in tx.find(VolumeHome, volume=name):
                if home.node_id == node_id:
                    tx.put(replace(home, is_new=True))
