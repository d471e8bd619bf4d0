"""Containers that do not belong to tasks, but are on networks of the cluster."""

from common.model.base import Object


class ContainerAttachment(Object, frozen=True, kw_only=True):
    """The connection of one container to an attachable network.

    The container's node requests the connection, and reports when it is no longer needed. The
    allocator sets `address`, `address6` (both in CIDR form) and `mac`. If this fails, it sets
    `error`. With `on_node`, each node creates the network itself, and chooses the addresses.
    """

    node_id: str
    # Boot id of the node at the time of the request. After a reboot, the connection is not active.
    boot_id: str
    network_id: str
    container_id: str
    name: str  # name of the container
    aliases: tuple[str, ...] = ()
    wish: str = ""  # IPv4 address that the user asked for, without prefix length
    address: str = ""
    mac: str = ""
    error: str = ""
    wish6: str = ""
    address6: str = ""
    on_node: bool = False

    @property
    def is_ready(self) -> bool:
        """Whether the container can be connected to the network."""
        return bool(self.address) or self.on_node
