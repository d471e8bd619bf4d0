"""Connects sandboxes to the node's bridge, to overlays, and to users' networks.

`SandboxManager` uses `AttachedNetworks` to create or connect the outer end of each endpoint. Use
this class only on the thread of `NetnsThread`.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from common.errors import Unavailable
from common.protocol.endpoint_table import OverlayNetwork
from worker.network.bridge.node_bridge import NodeBridge
from worker.network.bridge.user_bridges import UserBridges
from worker.network.conntrack_cleanup import ConntrackSweepQueue
from worker.network.controller.mtu import set_sandbox_mtus
from worker.network.controller.vips import VipManager
from worker.network.endpoint_table import EndpointTable, RemoteEndpoint, TableChanges
from worker.network.ingress.nat_table import NatTable
from worker.network.ipam import wireguard_address
from worker.network.netlink.connection import NetlinkSocket
from worker.network.netns import NetnsThread
from worker.network.overlay.encryption import OVERHEAD as TUNNEL_OVERHEAD
from worker.network.overlay.encryption import TunnelPeer, WireGuardTunnel, tunnel_peers
from worker.network.overlay.overlay import Overlay, OverlayRecord
from worker.network.sandbox.sandbox import Endpoint, EndpointLinkSpec, SandboxNamespace
from worker.network.sandbox.sandbox_table import SandboxTable
from worker.network.state_files import JsonFileStore

VXLAN_OVERHEAD = 50  # bytes that VXLAN adds to a packet: Ethernet 14, IPv4 20, UDP 8, VXLAN 8
MTU6 = 1280  # smallest MTU that IPv6 allows (RFC 8200), in bytes


class ClusterMembership(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of this node in its cluster."""

    node_id: str
    index: int
    pool: str
    address: str
    port: int
    mtu: int = 0  # the smallest MTU of the cluster's nodes; 0: not known
    behind_nat: bool = False  # whether `address` belongs to a router in front of this machine

    @property
    def tunnel_source(self) -> str:
        """The address at which tunnels start. Behind NAT, the kernel takes that of the route."""
        return "0.0.0.0" if self.behind_nat else self.address


class AttachedNetworks:
    """The networks that exist on this node.

    `overlays`: network id -> overlay. `underlay_mtu`: MTU of the network between the nodes.
    `member`: None outside a cluster. `directory`: where the namespaces of overlays are mounted.
    `home`: a netlink connection in the machine's own namespace.
    """

    def __init__(
        self,
        *,
        helper: NetnsThread,
        journal: JsonFileStore,
        directory: Path,
        present: SandboxTable,
        flows: ConntrackSweepQueue,
        underlay_mtu: int,
        home: NetlinkSocket,
        tunnel: WireGuardTunnel,
        bridge: NodeBridge,
        bridges: UserBridges,
        rules: NatTable,
    ) -> None:
        self._helper = helper
        self._journal = journal
        self._directory = directory
        self._present = present
        self.underlay_mtu = underlay_mtu
        self.member: ClusterMembership | None = None
        self.overlays: dict[str, Overlay] = {}
        self.vips = VipManager(self.overlays, present, flows)
        self._home = home
        self._tunnel = tunnel
        self._bridge = bridge
        self._bridges = bridges
        self._rules = rules

    def close(self) -> None:
        """Close the daemon's descriptors. The overlays continue to work."""
        for overlay in self.overlays.values():
            overlay.close()

    def ensure_network(self, endpoint: Endpoint, table: EndpointTable) -> None:
        if endpoint.network_id in self._bridges:
            if self._bridges.ensure_link(endpoint.network_id):
                self._attach_all(endpoint.network_id)
        elif endpoint.network_id:
            self._ensure(endpoint.network_id, table)

    def prepare_link(self, endpoint: Endpoint, namespace: int) -> EndpointLinkSpec:
        if endpoint.network_id in self.overlays:
            overlay = self.overlays[endpoint.network_id]
            return EndpointLinkSpec(endpoint, overlay.descriptor, overlay.record.mtu)
        if not endpoint.near:
            self._bridges.create_endpoint_link(endpoint, namespace)
            return EndpointLinkSpec(endpoint, -1, 0)
        if endpoint.network_id:
            return EndpointLinkSpec(
                endpoint, self._helper.host_netns, self._bridges.mtu(endpoint.network_id)
            )
        # Packets of published ports can go through a VXLAN, so leave room for its headers.
        mtu = self.underlay_mtu - VXLAN_OVERHEAD
        if self._bridge.create_macvlan(endpoint, namespace, mtu):
            return EndpointLinkSpec(endpoint, -1, 0)
        return EndpointLinkSpec(endpoint, self._helper.host_netns, mtu)

    def attach(self, endpoint: Endpoint) -> None:
        if endpoint.network_id in self.overlays:
            self.overlays[endpoint.network_id].attach_port(endpoint.near, endpoint.mac)
        elif endpoint.network_id in self._bridges:
            self._bridges.attach_port(endpoint.network_id, endpoint.near)
        elif not endpoint.network_id:
            self._bridge.attach_port(endpoint.near)

    def _attach_all(self, network_id: str) -> None:
        """Connect all running containers of a network to its new bridge."""
        for record in self._present.records.values():
            for endpoint in record.endpoints_on(network_id):
                if endpoint.near:
                    # If the container has ended, its veth pair is gone.
                    with suppress(OSError):
                        self.attach(endpoint)

    def load_vips(self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint]) -> None:
        self.vips.add_sandbox(namespace, endpoints)

    def unregister_endpoints(
        self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint]
    ) -> None:
        for endpoint in endpoints:
            if not endpoint.network_id:
                self._bridge.add_neighbour(endpoint, delete=True)
        self.vips.remove_sandbox(namespace, endpoints)

    def remove_unused(self) -> None:
        """Remove the overlays that no sandbox uses.

        While the records of some sandboxes cannot be read, keep all overlays whose bridge has
        ports, because these sandboxes may use them.
        """
        for network_id, overlay in list(self.overlays.items()):
            if not self._present.containers_on_network(network_id) and not (
                self._present.lost and overlay.bridge_ports()
            ):
                self._destroy(overlay)

    def _ensure(self, network_id: str, table: EndpointTable) -> None:
        """Create the overlay on this node if it does not exist.

        Raises Unavailable, OSError.
        """
        if network_id not in self.overlays:
            self._create(network_id, table)
        # The VIPs are missing if the overlay is new, or if the kernel refused to configure it
        # before.
        if network_id not in self.vips:
            self.sync_overlay(network_id, table)
            self.vips.add_network(network_id)

    def _create(self, network_id: str, table: EndpointTable) -> None:
        record = self._record(network_id, table)
        carrier = self._home
        if record.encrypted:
            carrier = self._tunnel.netlink_socket
            self._tunnel.set_peers(self.tunnel_peers(table))
        self._rules.set_vni_filter(record.vni, True)
        self._journal.put("overlays", network_id, record)
        try:
            overlay = Overlay.create(self._helper, carrier, record)
        except BaseException:
            self._journal.remove("overlays", network_id)
            raise
        self.overlays[network_id] = overlay

    def adopt_overlays(self, table: EndpointTable) -> set[str]:
        """Restore the overlays of an earlier daemon.

        Return the ids of overlays that may exist, but whose record cannot be read.
        """
        found = self._journal.load_all("overlays", OverlayRecord)
        for network_id in self._journal.unreadable_ids("overlays", found):
            # Unavailable: the managers have not sent the definition of this network yet.
            # OSError: for example, the disk is full.
            with suppress(Unavailable, OSError):
                found[network_id] = self._record(network_id, table)
                self._journal.put("overlays", network_id, found[network_id])
        lost = self._journal.unreadable_ids("overlays", found)
        for record in found.values():
            overlay = Overlay.adopt(self._helper, record)
            if overlay is None:
                self._journal.try_remove("overlays", record.network_id)
                continue
            self.overlays[record.network_id] = overlay
            self._rules.set_vni_filter(record.vni, True)
            self.sync_overlay(record.network_id, table)
        return lost

    def reconfigure_overlays(self, member: ClusterMembership, table: EndpointTable) -> None:
        """Make the overlays use the address, number and VXLAN port of `member`.

        They keep their MTU until `update_mtu`, because existing containers use it.
        """
        for network_id, overlay in list(self.overlays.items()):
            encrypted = overlay.record.encrypted
            try:
                carrier = self._tunnel.netlink_socket if encrypted else self._home
            except Unavailable:
                # `WireGuardTunnel.configure` has logged why; all other networks still work.
                continue
            local = _vxlan_address(member, encrypted)
            overlay.recreate_vxlan(carrier, replace(overlay.record, local=local, port=member.port))
            self._journal.put("overlays", network_id, overlay.record)
            self._program(network_id, table)

    def update_mtu(self, table: EndpointTable) -> None:
        """Make the overlays, the node's own network and their containers fit `underlay_mtu`.

        Networks that have the right MTU are left alone, so containers keep one that they have set.
        """
        for network_id, overlay in self.overlays.items():
            network, record = table.network(network_id), overlay.record
            if network is None:
                continue
            mtu = max(self._mtu_of(network), MTU6 if record.ipv6 else 0)
            if mtu != record.mtu:
                set_sandbox_mtus(self._present, network_id, mtu)
                overlay.set_mtu(mtu)
                overlay.record = replace(record, mtu=mtu)
                self._journal.put("overlays", network_id, overlay.record)
        mtu = self.underlay_mtu - VXLAN_OVERHEAD
        if self._bridge.mtu != mtu:
            records = self._present.records.values()
            # This comes first, because a macvlan link cannot have a larger MTU than its parent.
            self._bridge.set_mtu(mtu, {leg.near for one in records for leg in one.endpoints_on("")})
            set_sandbox_mtus(self._present, "", mtu)

    def _mtu_of(self, network: OverlayNetwork) -> int:
        room = self.underlay_mtu - VXLAN_OVERHEAD
        return network.mtu or room - (TUNNEL_OVERHEAD if network.encrypted else 0)

    def _record(self, network_id: str, table: EndpointTable) -> OverlayRecord:
        network = table.network(network_id)
        if self.member is None or network is None:
            raise Unavailable(f"network {network_id} is not known on this node")
        mtu = self._mtu_of(network)
        ipv6 = any(":" in item.subnet for item in network.subnets)
        if ipv6 and mtu < MTU6:
            raise Unavailable(
                f"network {network.name} has IPv6, which needs an MTU of {MTU6}; here it is {mtu}"
            )
        return OverlayRecord(
            network_id=network_id,
            vni=network.vni,
            local=_vxlan_address(self.member, network.encrypted),
            port=self.member.port,
            mtu=mtu,
            netns=self.netns_path(network_id),
            ipv6=ipv6,
            encrypted=network.encrypted,
        )

    def netns_path(self, network_id: str) -> str:
        """Return the path at which the namespace of an overlay is mounted."""
        return str(self._directory / f"overlay-{network_id}")

    def sync_overlay(self, network_id: str, table: EndpointTable) -> None:
        """Set an overlay's remote endpoints, and read its virtual IPs, from `table`."""
        self._program(network_id, table)
        self.vips.read_network_vips(network_id, table)

    def apply_changes(self, touched: TableChanges, table: EndpointTable) -> None:
        """Update the overlays' remote endpoints after a change of the table."""
        for network_id in self.overlays.keys() if touched.peers else touched.networks:
            overlay = self.overlays.get(network_id)
            if overlay is None:
                continue
            among = touched.placed.get(network_id, set())
            if (
                touched.peers
                or network_id in touched.redefined
                or not overlay.update_remote_endpoints(
                    among, table.remote_endpoints(network_id, *self._own, among)
                )
            ):
                overlay.set_remote_endpoints(self.remote_endpoints(network_id, table))

    def _program(self, network_id: str, table: EndpointTable) -> None:
        remotes = self.remote_endpoints(network_id, table)
        self.overlays[network_id].set_remote_endpoints(remotes)
        self.vips.record_remote_macs(network_id, remotes)

    def destroy_all(self) -> None:
        for overlay in list(self.overlays.values()):
            self._destroy(overlay)

    def _destroy(self, overlay: Overlay) -> None:
        network_id = overlay.record.network_id
        overlay.destroy()
        self._journal.try_remove("overlays", network_id)
        del self.overlays[network_id]
        self.vips.remove_network(network_id, overlay.record.vni)
        self._rules.set_vni_filter(overlay.record.vni, False)

    @property
    def uses_encryption(self) -> bool:
        return any(overlay.record.encrypted for overlay in self.overlays.values())

    @property
    def _own(self) -> tuple[str, str]:
        """Return this node's id and address; both are "" outside a cluster.

        Another node with this address is the same machine: it has lost its earlier node id, and
        joined the cluster again.
        """
        return (self.member.node_id, self.member.address) if self.member else ("", "")

    def remote_endpoints(self, network_id: str, table: EndpointTable) -> dict[str, RemoteEndpoint]:
        """Return the endpoints of a network that are on other machines, by IP address."""
        return table.remote_endpoints(network_id, *self._own)

    def peer_addresses(self, table: EndpointTable) -> dict[int, str]:
        """Return the cluster's other machines: node index -> address."""
        node_id, own = self._own
        return {
            peer.index: peer.address
            for peer in table.peers()
            if peer.node_id != node_id and peer.address != own
        }

    def tunnel_peers(self, table: EndpointTable) -> dict[int, TunnelPeer]:
        return tunnel_peers(table.peers(), self.peer_addresses(table))


def _vxlan_address(member: ClusterMembership, encrypted: bool) -> str:
    """Return the address from which this node sends the packets of an overlay."""
    return str(wireguard_address(member.index)) if encrypted else member.tunnel_source
