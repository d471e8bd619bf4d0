"""Creates the mesh: a VXLAN device that carries packets for published ports between the nodes.

`ingress/nat_table.py` sends packets into it, and `node_routes.py` sets the routes. The MAC address
of each node's device is derived from the node's index.
"""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from common.model.cluster import ingress_address
from common.protocol.endpoint_table import Peer
from worker.network.drift import KernelFact
from worker.network.host_sysctls import HostSysctls
from worker.network.ingress.filter_rules import MESH_VNI, TableAndLinkNames
from worker.network.ingress.nat_table import mesh_mac, node_index_from_mac
from worker.network.ipam import gateway, node_subnet
from worker.network.netlink import nft, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, NetlinkError, NetlinkSocket
from worker.network.overlay.node_routes import (
    NodeRoute,
    NodeRoutes,
    enable_fwmark_to_mac,
    remove_routing_rules,
)

_SELF = 0x02


class RoutingMesh:
    """The VXLAN device for published ports, with its forwarding entries and routes.

    Use it only on the thread of `NetnsThread`.
    """

    def __init__(
        self,
        *,
        home: NetlinkSocket,
        filter: NetlinkSocket,
        names: TableAndLinkNames,
        settings: HostSysctls,
        pool: str,
        own: int,
    ) -> None:
        self._home = home
        self._settings = settings
        self._filter = filter
        self._names = names
        self._pool = pool
        self._own = own
        self.index = 0  # interface number of the VXLAN device
        # this node's address, UDP port and MTU, to create the VXLAN device again
        self._made_with = ("", 0, 0)
        self._peers: dict[int, str] = {}
        # whether the kernel writes node numbers into frames (`node_routes.py`)
        self.writes_nodes = False

    def open(self, address: str, port: int, mtu: int, adopt: bool) -> None:
        """Create the VXLAN device.

        With `adopt`, an existing device is kept if its MAC address and MTU are right.
        """
        self._made_with = address, port, mtu
        found = self._find()
        if not adopt or found is None or found.mac != mesh_mac(self._own) or found.mtu != mtu:
            self._create(address, port, mtu)
        else:
            self.index = found.index
        # Set the addresses and sysctls of an existing device, too, because an earlier daemon may
        # have been killed before it set them.
        self._configure()
        self.resync_routes()

    def set_mtu(self, mtu: int) -> None:
        """Set the MTU of the VXLAN device."""
        self._made_with = *self._made_with[:2], mtu
        self._home.send([rtnl.set_mtu(self.index, mtu)])

    def desired_link_state(self) -> set[KernelFact]:
        """Return the state that the VXLAN device should have, as facts for `drift.py`.

        It should be up, and have its addresses.
        """
        name = self._names.mesh
        return {("up", name), *(("address", name, f"{own}/32") for own in self._addresses())}

    def _addresses(self) -> tuple[IPv4Address, IPv4Address]:
        return gateway(node_subnet(self._pool, self._own)), ingress_address(self._pool).ip

    def repair_link(self) -> None:
        """Create the VXLAN device again if needed, switch it on, and set its addresses.

        Call `resync_routes` afterwards.
        """
        if self._find() is None:
            self._create(*self._made_with)
            self._configure()
        self._home.send([rtnl.set_link_up(self.index), *self._give_addresses()])

    def _give_addresses(self) -> list[Message]:
        own = (IPv4Interface((address, 32)) for address in self._addresses())
        return [rtnl.add_address(self.index, address) for address in own]

    def _find(self) -> rtnl.Link | None:
        try:
            return rtnl.parse_link(self._home.query(rtnl.get_link(self._names.mesh)))
        except NetlinkError:
            return None

    def _create(self, address: str, port: int, mtu: int) -> None:
        name = self._names.mesh
        self._home.send([rtnl.del_link(name)], GONE)
        mac = mesh_mac(self._own)
        device = rtnl.add_vxlan(
            name, MESH_VNI, IPv4Address(address), port, mtu=mtu, mac=mac, proxy=False
        )
        self._home.send([device])
        self._settings.enforce(f"net/ipv6/conf/{name}/disable_ipv6", "1")
        link = self._find()
        assert link is not None
        self.index = link.index

    def _configure(self) -> None:
        name = self._names.mesh
        # Check source addresses only loosely. Packets keep the address of the client, which can be
        # any address.
        self._settings.enforce(f"net/ipv4/conf/{name}/rp_filter", "2")
        self._settings.enforce(f"net/ipv4/conf/{name}/route_localnet", "1")
        self._home.send(self._give_addresses())

    def set_peers(self, peers: Mapping[int, str]) -> None:
        """Make the forwarding entries and routes match the nodes of the cluster.

        `peers`: index of each node -> its address.
        """
        old, wanted = self._peers, {key: peers[key] for key in peers if key != self._own}
        gone = {index: at for index, at in old.items() if wanted.get(index) != at}
        fresh = {index: at for index, at in wanted.items() if old.get(index) != at}
        self._ways.remove(self._ways.entries_for_peers(gone))
        self._home.send([self._vtep(*item, delete=True) for item in gone.items()], GONE)
        self._home.send([self._vtep(*item) for item in fresh.items()])
        self._ways.add(self._ways.entries_for_peers(fresh))
        self._peers = wanted

    def peer_source_addresses(self, peers: Mapping[int, str]) -> dict[int, tuple[str, ...]]:
        """Return the source addresses of requests that the nodes themselves send, by node index.

        For each node, these are its own address, and the address that all nodes have on the VXLAN.
        """
        shared = str(ingress_address(self._pool).ip)
        return {index: (address, shared) for index, address in peers.items()}

    def extra_peer_addresses(self, peers: Iterable[Peer]) -> list[tuple[str, IPv4Network]]:
        """Return the further addresses of the other nodes, each with the subnet of its node."""
        return [
            (address, node_subnet(self._pool, peer.index))
            for peer in peers
            if peer.index != self._own
            for address in peer.ipv4 or ()
        ]

    def resync_routes(self) -> None:
        """Read the forwarding entries from the kernel, and make all routes match them.

        An earlier daemon may have been killed in the middle of a change, or may have set other
        routes.
        """
        self.writes_nodes = enable_fwmark_to_mac(
            self._filter, _table(self._names), self._names.mesh
        )
        self._peers = self._read()
        self._ways.replace(self._ways.desired_state(self._peers))

    def desired_state(self, peers: Mapping[int, str]) -> set[KernelFact]:
        """Return the forwarding entries, routes and rules that the kernel needs for these nodes.

        `peers`: index of each node -> its address.
        """
        others = {index: peers[index] for index in peers if index != self._own}
        found: set[KernelFact] = {("vtep", *item) for item in others.items()}
        return found | {("rules", int(self.writes_nodes))} | self._ways.desired_state(others)

    def actual_state(self) -> set[KernelFact]:
        """Return the forwarding entries, routes and rules that the kernel has for this device."""
        found: set[KernelFact] = {("vtep", *item) for item in self._read().items()}
        rules = self._filter.dump(nft.get_rules(_table(self._names)))
        return found | {("rules", len(rules))} | self._ways.actual_state()

    @property
    def _ways(self) -> NodeRoutes:
        own, bridge = self._way(self._own).far, self._names.bridge
        return NodeRoutes(self._home, bridge, self.index, own, self._way, self.writes_nodes)

    def _way(self, index: int) -> NodeRoute:
        subnet = node_subnet(self._pool, index)
        return NodeRoute(index, subnet, gateway(subnet))

    def _vtep(self, index: int, address: str, *, delete: bool = False) -> Message:
        mac = mesh_mac(index)
        return rtnl.vxlan_fdb_entry(self.index, mac, address, bridged=False, delete=delete)

    def _read(self) -> dict[int, str]:
        found = {}
        for message in self._home.dump(rtnl.get_neighbours(rtnl.AF_BRIDGE)):
            entry = rtnl.parse_neighbour(message)
            if entry.index == self.index and entry.flags & _SELF and entry.address:
                found[node_index_from_mac(entry.mac)] = entry.address
        return found


def _table(names: TableAndLinkNames) -> nft.NetdevTableName:
    return nft.NetdevTableName(names.table)


def remove_mesh(home: NetlinkSocket, filter: NetlinkSocket, names: TableAndLinkNames) -> None:
    """Remove the VXLAN device, its routes and its rules, even those of an earlier daemon."""
    remove_routing_rules(home, names.bridge)
    nft.delete_table_if_exists(filter, _table(names))
    home.send([rtnl.del_link(names.mesh)], GONE)
