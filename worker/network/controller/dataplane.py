"""Configures the kernel for all networks of this node.

The kernel has no transaction that covers links, routes and firewall rules. Its state outlives the
daemon, and other programs change it, too. So it must be possible at any time to work out that state
from the endpoint table and the records, to compare it, and to restore it.

`DataPlane.converge` does that; `apply_table_changes` is the short way for a change of the table.
After an error, the kernel may have only a part of a change, until the next repair. Methods that
read or change the kernel's state run one after the other, on the thread of `NetnsThread`.
"""

import logging
import random
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Interface, IPv4Network
from socket import AF_INET, AF_INET6

from common.config import DaemonConfig
from common.errors import Unavailable
from common.protocol.endpoint_table import IngressBackend, NetworkChange, entry_key
from worker.network import ipv6_forwarding
from worker.network.bridge import node_bridge
from worker.network.bridge.node_bridge import NodeBridge
from worker.network.bridge.user_bridges import UserBridges
from worker.network.conntrack_cleanup import ConntrackSweepQueue, StaleConnections
from worker.network.controller.attached_networks import (
    VXLAN_OVERHEAD,
    AttachedNetworks,
    ClusterMembership,
)
from worker.network.controller.ingress_ipv6 import IngressIPv6
from worker.network.controller.mtu import effective_mtu
from worker.network.drift import Drift, KernelFact, diff_state
from worker.network.endpoint_table import EndpointTable, TableChanges
from worker.network.host_subnets import HostSubnets, find_host_subnets
from worker.network.host_sysctls import HostSysctls
from worker.network.ingress.filter_rules import TableAndLinkNames
from worker.network.ingress.firewalld import Firewalld
from worker.network.ingress.host_firewall import HostFirewall
from worker.network.ingress.nat_table import DroppedPackets, NatTable
from worker.network.ingress.port_allocator import PortAllocator
from worker.network.ingress.port_publisher import PortPublisher, published_port_backends
from worker.network.ipam import Address, Ipam, gateway, node_subnet
from worker.network.local.spec import LocalNetwork
from worker.network.netlink import nft, rtnl
from worker.network.netlink.connection import NETFILTER, ROUTE, NetlinkSocket
from worker.network.netlink.notifications import Notifications
from worker.network.netns import NetnsThread
from worker.network.node_address_pool import NodeAddressPool
from worker.network.overlay import routing_mesh
from worker.network.overlay.encryption import WireGuardTunnel
from worker.network.overlay.overlay import desired_state
from worker.network.overlay.routing_mesh import RoutingMesh
from worker.network.sandbox.isolator import Isolator
from worker.network.sandbox.sandbox import Endpoint, SandboxRecord
from worker.network.sandbox.sandbox_manager import SandboxManager
from worker.network.sandbox.sandbox_table import SandboxTable
from worker.network.state_files import JsonFileStore

Part = tuple[str, str]
log = logging.getLogger(__name__)

_UNDERLAY_MTU = 1500  # assumed until the node's address in the cluster is known


class DataPlane:
    """The kernel's network state: bridges, overlays, sandboxes, firewall rules."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        helper: NetnsThread,
        journal: JsonFileStore,
        table: EndpointTable,
        rng: random.Random,
    ) -> None:
        """Open the netlink connections and the node's bridge, on the thread of `helper`."""
        owner, directory = str(config.state_dir), config.run_dir / "netns"
        self._journal = journal
        self._table = table
        self._configured_mtu = config.mtu
        # The MTU of this node's interface, or its setting: now, and when the mesh was opened
        self.own_mtu = self._mtu_at_join = config.mtu or _UNDERLAY_MTU
        self._resized_to = 0  # the MTU that `update_mtu` has given to all links; 0: none yet
        self._is_settled = False  # whether the last change of `member` is complete
        self.damaged = False  # set by callers whose change has failed, until the next repair
        # removed endpoints to which published ports may lead until the next repair
        self.leftovers: list[Endpoint] = []
        # addresses of containers that may be running, but whose records cannot be read
        self.taken: list[Address] = []
        self._ports = PortAllocator(rng)
        self._settings = HostSysctls()
        self._mesh: RoutingMesh | None = None
        self._present = SandboxTable()
        self._namespaces, self.records = self._present.namespaces, self._present.records
        self.flows = ConntrackSweepQueue()
        self._home = NetlinkSocket.open(ROUTE)
        self._filter = NetlinkSocket.open(NETFILTER)
        self._notifications: Notifications | None = None
        try:
            self._notifications = Notifications()
        except OSError as error:
            log.warning(
                "the kernel sends no notifications, so changes are found later, by comparisons: %s",
                error,
            )
        self.tunnel = WireGuardTunnel(helper, self._home, directory / "tunnel")
        self._bridge = NodeBridge.open(self._home, helper.host_netns, owner, self._settings)
        # Members of a cluster get subnets from the beginning of the pool, so this is at its end.
        self._subnet_alone = node_subnet(config.node_pool, -1 - self._bridge.name_suffix)
        self._init_rules(config)
        self.bridges: UserBridges = UserBridges(
            home=self._home,
            filter_=self._filter,
            owner=owner,
            own=(self._bridge.link, self._names.mesh),
            settings=self._settings,
            mtu=lambda: self.own_mtu,
            admit=self._admit,
        )
        self._networks = AttachedNetworks(
            helper=helper,
            journal=journal,
            directory=directory,
            present=self._present,
            flows=self.flows,
            underlay_mtu=self.own_mtu,
            home=self._home,
            tunnel=self.tunnel,
            bridge=self._bridge,
            bridges=self.bridges,
            rules=self._nat,
        )
        self.vips = self._networks.vips
        self.sandboxes = SandboxManager(
            helper=helper,
            journal=journal,
            directory=directory,
            ports=self._ports,
            attacher=self._networks,
            present=self._present,
            flows=self.flows,
            isolator=Isolator(self._bridge),
            tables=(self._nat, self._nat6),
            rng=rng,
        )
        self._entry6 = IngressIPv6(
            home=self._home,
            names=self._names,
            table=self._nat6,
            published=self._published6,
            sandboxes=self.sandboxes,
            settings=self._settings,
        )

    def _init_rules(self, config: DaemonConfig) -> None:
        """Create the parts that write NAT and firewall rules, for IPv4 and IPv6."""
        name, link = self._bridge.name, self._bridge.link
        self._names = TableAndLinkNames(
            table=name, bridge=link, mesh=f"{name}-ing", closed=self._bridge.blocked_links
        )
        sources = [IPv4Network(source) for source in config.data_path_sources]
        self._nat = NatTable(
            channel=self._filter, names=self._names, flows=self.flows, sources=sources
        )
        names6 = TableAndLinkNames(
            nft.Ip6TableName(name),
            link,
            self._names.mesh,
            ipv6_forwarding.can_publish_on_loopback(),
        )
        self._nat6 = NatTable(channel=self._filter, names=names6, flows=self.flows)
        self._published = PortPublisher(self._ports, self._nat)
        self._published6 = PortPublisher(self._ports, self._nat6, "::")
        self._firewalls = (
            HostFirewall(self._filter, name, lambda: self.bridges.external_access_by_link(0)),
            HostFirewall(self._filter, name, self._links6, ipv6=True),
        )
        self._firewalld = Firewalld(self._filter, name, self._user_bridges)

    @property
    def membership(self) -> ClusterMembership | None:
        """Return the membership that the kernel has, or has in part; None outside a cluster."""
        return self._networks.member

    def is_set_up_for(self, member: ClusterMembership | None) -> bool:
        return self._is_settled and member == self.membership

    @property
    def bridge_subnet(self) -> IPv4Network:
        """Return the subnet of the node's own bridge in which new sandboxes get addresses."""
        member = self.membership
        return node_subnet(member.pool, member.index) if member else self._subnet_alone

    @property
    def node_address_pool(self) -> NodeAddressPool:
        """Return the address ranges of the nodes' containers. Other networks must not use them."""
        if (member := self.membership) is None:
            return NodeAddressPool((self._subnet_alone,))
        others = {
            one.index: one.address for one in self._table.peers() if one.index != member.index
        }
        return NodeAddressPool((self.bridge_subnet, self._subnet_alone), member.pool, others)

    def build_ipam(self) -> Ipam:
        """Work out which addresses of `bridge_subnet` are free."""
        return Ipam(self.bridge_subnet, self._used_addresses())

    def _used_addresses(self) -> list[Address]:
        legs = (leg for record in self.records.values() for leg in record.legs)
        return [*self.taken, *(one.ip for one in _on_node_bridge((*legs, *self.leftovers)))]

    def start(
        self,
        member: ClusterMembership | None,
        records: Iterable[SandboxRecord],
        networks: Sequence[LocalNetwork],
    ) -> None:
        """Take over the kernel state of an earlier daemon, and remove what is not needed any more.

        The arguments are what that daemon has saved.
        """
        # Keep the old nftables tables until the new ones are complete, because a published port
        # that is missing even for a moment refuses connections.
        with self._nat.transaction(), self._nat6.transaction():
            self._set_member(member, records)
            if member is None:
                routing_mesh.remove_mesh(self._home, self._filter, self._names)
                self._is_settled = True
            else:
                self.tunnel.open()
                # The machine may have another address now, with which the agent then joins.
                with suppress(Unavailable, OSError):
                    self._open_mesh(member, self._underlay_mtu(member), adopt=True)
                    self._is_settled = True
            self._adopt(networks)
            self._program()
            self._entry6.disable_if_unused()
        # The earlier daemon may have ended between the removal of a sandbox and the search.
        self.sandboxes.forget_udp_from(self._unused_addresses())

    def _unused_addresses(self) -> set[str]:
        """Return the addresses of `bridge_subnet` that neither a sandbox nor the node has."""
        subnet = self.bridge_subnet
        return set(map(str, {*subnet.hosts()} - {gateway(subnet), *self._used_addresses()}))

    def _adopt(self, networks: Sequence[LocalNetwork]) -> None:
        kept = self._journal.unreadable_ids("networks", [network.id for network in networks])
        self.bridges.start(networks, kept)
        lost = self._networks.adopt_overlays(self._table)
        overlays = self._networks.overlays.keys() | lost
        self.sandboxes.adopt_existing(self._table, overlays)
        for record in self.records.values():
            self._reattach(record)
        self._networks.remove_unused()
        for network_id in self._networks.overlays:
            self.sandboxes.sync_subnet_routes(network_id, self._table)
        kept_at = map(self._networks.netns_path, self._networks.overlays.keys() | lost)
        self.taken = self.sandboxes.remove_orphans([*kept_at, *self.tunnel.netns_paths])
        if self.membership is not None:
            self._forget_ended_backends(self.membership.node_id)

    def _forget_ended_backends(self, node_id: str) -> None:
        """Remove this node's backends from the saved table if their containers are gone.

        After a reboot, their addresses lead nowhere, and soon to containers of other services.
        """
        here = {record.sandbox.node_address for record in self.records.values()}
        here |= set(map(str, self.taken))
        backends = (item for item in self._table.items() if isinstance(item, IngressBackend))
        gone = (item for item in backends if item.node_id == node_id and item.address not in here)
        self._table.apply(NetworkChange(removes=tuple(map(entry_key, gone))))

    def close(self) -> None:
        """Close the netlink connections.

        The kernel keeps the state that running containers and published ports need. If there are
        none, everything is removed.
        """
        self.vips.sockets.close()
        if not (self.records or self._present.lost or self._nat.published_ports):
            self._entry6.stop()
            routing_mesh.remove_mesh(self._home, self._filter, self._names)
            self._networks.destroy_all()
            self.tunnel.destroy()
            for firewall in (*self._firewalls, self._firewalld):
                firewall.remove_rules()
            self._nat.destroy()
            self._nat6.destroy()
            self.bridges.close()
            self._bridge.destroy()
            for firewall in self._firewalls:
                firewall.disable_forwarding()
        self.sandboxes.close()
        self._networks.close()
        self.tunnel.close()
        self._ports.close()
        if self._notifications is not None:
            self._notifications.close()
        self._home.close()
        self._filter.close()

    def converge(self, member: ClusterMembership | None, *, repair: bool) -> None:
        """Make the kernel's state match `member`, the endpoint table and the records.

        With `repair`, do so whatever that state was before; this visits every sandbox. After an
        error, call it again. Raises OSError, or Unavailable if the node's address is gone.
        """
        # Each step runs even if an earlier one fails: the node needs its firewall in any case.
        try:
            if not self.is_set_up_for(member):
                self._change_member(member)
        finally:
            try:
                if repair:
                    self._restore()
            finally:
                self._program()
        self._is_settled = True

    def _change_member(self, member: ClusterMembership | None) -> None:
        """Remove the kernel state of the earlier membership, and create that of `member`."""
        mtu = self._underlay_mtu(member) if member else self.own_mtu
        self._is_settled = False
        self._entry6.stop()
        self._mesh = None
        routing_mesh.remove_mesh(self._home, self._filter, self._names)
        if member is None:
            self.vips.sockets.close()
            self._networks.underlay_mtu = mtu
            self._settings.untrack_link(self._names.mesh)
            self._networks.destroy_all()
            self.tunnel.destroy()
            self._published.close()
        else:
            # This fails if another program uses the port. The node's bridge does not change until
            # then, so new containers can still reach other networks.
            self._open_mesh(member, mtu, adopt=False)
        self._set_member(member, self.records.values())
        if member is not None:
            self._networks.reconfigure_overlays(member, self._table)

    def _set_member(
        self, member: ClusterMembership | None, records: Iterable[SandboxRecord]
    ) -> None:
        """Give the node's bridge the subnet of `member`, and older ones that are still in use."""
        self._networks.member = member
        self._bridge.set_subnets(self._subnets_in_use(records))
        self.sandboxes.refresh_host_routing()

    def _subnets_in_use(self, records: Iterable[SandboxRecord]) -> tuple[IPv4Network, ...]:
        used = {one.network for record in records for one in _on_node_bridge(record.legs)}
        return tuple(sorted({self.bridge_subnet, *used}))

    def destroy_sandbox(self, sandbox_id: str) -> None:
        """Remove a sandbox, and a subnet from before a join or leave that only it has used."""
        self.sandboxes.destroy(sandbox_id, self._table)
        subnets, records = self._bridge.subnets, self.records.values()
        if self._is_settled and len(subnets) > 1 and subnets != self._subnets_in_use(records):
            self._set_member(self.membership, records)
            self._program()

    def _program(self) -> None:
        """Write the machine's firewall rules, routes to other nodes, and published ports."""
        member = self.membership
        port, pool = (member.port, IPv4Network(member.pool)) if member else (0, None)
        self._nat.load_ruleset(
            self._bridge.subnets, self.sandboxes.host_port_mappings(0), port, pool
        )
        self._nat6.load_ruleset(hosts=self.sandboxes.host_port_mappings(1))
        self.bridges.load_rules()
        self._program_peers()
        self._narrow()
        self._published.sync(published_port_backends(self._table))
        self._entry6.sync_routes()
        self._follow6()
        self._entry6.publish_ports(self._table)
        self._widen()
        if member is not None:
            self.vips.sockets.load_programs()

    def _underlay_mtu(self, member: ClusterMembership) -> int:
        if member.behind_nat:
            return self._configured_mtu or node_bridge.default_route_mtu(self._home)
        return self._configured_mtu or node_bridge.underlay_mtu(self._home, member.address)

    @property
    def mtu(self) -> int:
        """Return the size of the largest packets that this node sends to other nodes."""
        return self._networks.underlay_mtu

    @property
    def bridge_name(self) -> str:
        return self._bridge.name

    @property
    def mesh_link_name(self) -> str:
        return self._names.mesh

    def update_mtu(self, member: ClusterMembership) -> None:
        """Make all links fit the MTUs of this node's interface and of the cluster.

        `member` is the present membership with the cluster's MTU. After an error, call it again.
        Raises OSError, Unavailable.
        """
        self._networks.member = member
        self.own_mtu = self._underlay_mtu(member)
        mtu = effective_mtu(self.own_mtu, member.mtu, self._mtu_at_join)
        if mtu == self._resized_to or self._mesh is None:
            return
        if mtu != self.mtu:
            log.info("the MTU between nodes is now %d", mtu)
        self._resized_to, self._networks.underlay_mtu = 0, mtu
        self._mesh.set_mtu(mtu - VXLAN_OVERHEAD)
        self.tunnel.configure(member.index, member.port + 1, mtu)
        self._networks.update_mtu(self._table)
        self._resized_to = mtu

    def _open_mesh(self, member: ClusterMembership, own_mtu: int, adopt: bool) -> None:
        self.own_mtu = self._mtu_at_join = own_mtu
        self._networks.underlay_mtu = mtu = effective_mtu(own_mtu, member.mtu, own_mtu)
        self._resized_to = 0
        mesh = RoutingMesh(
            home=self._home,
            filter=self._filter,
            names=self._names,
            settings=self._settings,
            pool=member.pool,
            own=member.index,
        )
        mesh.open(member.tunnel_source, member.port, mtu - VXLAN_OVERHEAD, adopt)
        self._mesh = mesh
        self.tunnel.configure(member.index, member.port + 1, mtu)

    def _restore(self) -> None:
        """Restore links, overlays and sandboxes, and read again what `_program` builds on."""
        self._restore_links()
        self.sandboxes.finish_interrupted_changes(self._table)
        self._networks.remove_unused()
        private = {name: one for name, one in self.records.items() if one.spec.mode == "private"}
        for record in private.values():
            self._reattach(record)
        # `_reattach` makes the overlays send packets for a sandbox's MAC to this sandbox, even if
        # the MAC now belongs to a container on another node. The repair of the overlays corrects
        # this, so it comes later.
        for network_id, overlay in self._networks.overlays.items():
            overlay.repair(self._networks.remote_endpoints(network_id, self._table))
            self._networks.sync_overlay(network_id, self._table)
            self.sandboxes.sync_subnet_routes(network_id, self._table)
        for name, record in private.items():
            self.sandboxes.isolator.isolate(self._namespaces[name], record)
            self.vips.reload_sandbox(name, self._table)
        if self._mesh is not None:
            self._mesh.resync_routes()
        self.tunnel.reread_peers()

    def _restore_links(self) -> None:
        """Restore links, addresses and sysctls of this machine if they were changed."""
        if missing := {item.fact for item in self._link_differences()}:
            if missing & self._bridge.desired_state():
                self._bridge.repair()
            if self._mesh is not None and missing & self._mesh.desired_link_state():
                self._mesh.repair_link()
            self.bridges.repair(missing)
            self._entry6.restore_addresses()
        self._settings.reapply()

    def _reattach(self, record: SandboxRecord) -> None:
        for endpoint in record.legs:
            if endpoint.near:
                # There is no veth pair if the container has ended, or if it has a macvlan link.
                with suppress(OSError):
                    self._networks.attach(endpoint)

    def parts_to_audit(self) -> list[Part]:
        """Return the parts of the network state, which `find_drift` compares one at a time."""
        return [
            ("machine", ""),
            ("names", ""),
            ("sockets", ""),
            *(("overlay", network_id) for network_id in self._networks.overlays),
            *(("sandbox", name) for name in self._namespaces),
        ]

    def find_drift(self, part: Part) -> list[Drift]:
        """Return where the kernel's state of `part` does not match the endpoint table.

        The result is empty if the part no longer exists.
        """
        kind, name = part
        if kind == "machine":
            return self._machine_differences()
        if kind == "names":
            return self._table.find_index_drift()
        if kind == "sockets":
            return self.vips.find_ebpf_drift(self._table)
        if kind == "overlay" and name in self._networks.overlays:
            macs = (
                endpoint.mac
                for record in self.records.values()
                for endpoint in record.endpoints_on(name)
            )
            wanted = desired_state(self._networks.remote_endpoints(name, self._table), macs)
            found = self._networks.overlays[name].actual_state()
            # For a moment, the bridge can still have the port and the MAC of a removed sandbox.
            gone = {fact for fact in found - wanted if fact[0] == "port"}
            return diff_state("overlay", name, wanted, found - gone)
        if kind == "sandbox" and name in self._namespaces:
            lost = self.sandboxes.isolator.find_drift(self._namespaces[name], name)
            if self.records[name].changing:
                lost = [*lost, Drift("sandbox", name, ("a network",), missing=True)]
            return lost + self.vips.find_sandbox_drift(name, self._table)
        return []

    @property
    def notification_sockets(self) -> list[socket.socket]:
        """Return sockets that become readable when `is_unmodified` has to be called.

        Call this on the event loop.
        """
        if self._notifications is None:
            return []
        return self._notifications.sockets

    def is_unmodified(self) -> bool:
        """Return False if another program may have changed the firewall or Shoal's links.

        Only changes since the last call count, because each call reads the kernel's waiting
        notifications.
        """
        mesh = self._mesh.index if self._mesh is not None else 0
        links = {mesh} | self._bridge.ifindexes | self.bridges.ifindexes
        changed = self._notifications is not None and self._notifications.any_relevant(
            links, mesh, self._home.port_id
        )
        return self._nat.is_unmodified and not changed

    def _link_differences(self) -> list[Drift]:
        """Return links that are missing or down, and missing addresses, as differences."""
        wanted = (
            self._bridge.desired_state()
            | self.bridges.desired_state()
            | self._entry6.desired_state()
        )
        if self._mesh is not None:
            wanted |= self._mesh.desired_link_state()
        links = [rtnl.parse_link(found) for found in self._home.dump(rtnl.get_links())]
        names = {link.index: link.name for link in links}
        found: set[KernelFact] = {("up", link.name) for link in links if link.up}
        for family in (AF_INET, AF_INET6):
            for item in map(rtnl.parse_address, self._home.dump(rtnl.get_addresses(family))):
                found.add(("address", names.get(item.index, ""), str(item.interface)))
        return diff_state("links", "", wanted - found, set())

    def _machine_differences(self) -> list[Drift]:
        found, nodes = self._link_differences(), {}
        found += diff_state(
            "settings", "", self._settings.desired_state(), self._settings.actual_state()
        )
        if self._mesh is not None:
            peers = self._networks.peer_addresses(self._table)
            found += diff_state(
                "mesh", "", self._mesh.desired_state(peers), self._mesh.actual_state()
            )
            nodes = self._mesh.peer_source_addresses(peers)
        found += self.tunnel.find_drift(
            self._networks.tunnel_peers(self._table), self._networks.uses_encryption
        )
        ports = self._published.filter_published(published_port_backends(self._table))
        wanted = self._nat.desired_state(ports, nodes, self.sandboxes.host_port_mappings(0))
        found += self.bridges.find_drift()
        for firewall in (*self._firewalls, self._firewalld):
            found += diff_state("firewall", "", firewall.missing_rules(), set())
        found += diff_state("ports", "", wanted, self._nat.actual_state())
        return found + self._entry6.find_drift(self._table)

    def apply_table_changes(self, touched: TableChanges) -> None:
        """Make the kernel's state match the parts of the endpoint table that are in `touched`."""
        if touched.peers:
            self._program_peers()
        self._networks.apply_changes(touched, self._table)
        for network_id in touched.networks:
            self.sandboxes.sync_subnet_routes(network_id, self._table)
        self.vips.apply_changes(touched, self._table)
        # Before `publish`, because the same batch may give one of these addresses to a new task.
        gone = set(filter(None, touched.gone_ingress))
        self.flows.add(StaleConnections(gone=gone | self._entry6.backend_addresses(gone)))
        if touched.published:
            self._narrow()
        self._published.publish(
            touched.ports_gone, published_port_backends(self._table, touched.published)
        )
        self._entry6.publish_ports(self._table, touched.ports_gone, touched.published)
        if touched.published:
            self._widen()
        if (
            touched.peers
            or touched.ports_gone
            or (touched.published and not self._entry6.link_names)
        ):
            self._follow6()

    def _narrow(self) -> None:
        """Make published ports answer only where and when their services allow it."""
        self._published.shared = self._published6.shared = self._table.shared_ports()
        ports = self._table.address_bound_ports()
        for family in (self._nat, self._nat6):
            family.add_listen_addresses(ports)

    def _widen(self) -> None:
        """Lift the limits of `_narrow` that no service has any more."""
        ports = self._table.address_bound_ports()
        for family in (self._nat, self._nat6):
            family.set_listen_addresses(ports)

    def tunnel_partners(self) -> set[int]:
        """Return the indexes of the other nodes that share an encrypted network with this one.

        Only these are sure to answer in the tunnel: see `_program_peers`.
        """
        overlays = self._networks.overlays
        encrypted = (id for id, overlay in overlays.items() if overlay.record.encrypted)
        ids = {node for id in encrypted for node in self._table.nodes_with_active_tasks(id)}
        if not ids:
            return set()
        indexes = {peer.index for peer in self._table.peers() if peer.node_id in ids}
        return indexes & self._networks.tunnel_peers(self._table).keys()

    def _program_peers(self) -> None:
        if self._mesh is None:
            return
        peers = self._networks.peer_addresses(self._table)
        self._mesh.set_peers(peers)
        self._nat.set_peer_nodes(self._mesh.peer_source_addresses(peers))
        self._nat.set_extra_peer_addresses(self._mesh.extra_peer_addresses(self._table.peers()))
        # Without encrypted networks, the other nodes are not added to the WireGuard tunnel, which
        # saves memory.
        self.tunnel.set_peers(
            self._networks.tunnel_peers(self._table) if self._networks.uses_encryption else {}
        )

    def _follow6(self) -> None:
        """Start or stop publishing the cluster's ports at IPv6 addresses, as needed."""
        member = self.membership
        if self._mesh is None or member is None:
            return
        others, writes = self._networks.peer_addresses(self._table), self._mesh.writes_nodes
        if self._entry6.reconcile(self._table, others, member.pool, member.index, writes):
            self._admit()
            self.sandboxes.refresh_host_routing()
            self._entry6.publish_ports(self._table)

    def _links6(self) -> dict[str, bool]:
        return self.bridges.external_access_by_link(1) | dict.fromkeys(
            self._entry6.link_names, False
        )

    def _user_bridges(self) -> dict[str, bool]:
        """Return the bridges of users' networks, and whether each is open to other machines."""
        ipv4, ipv6 = (
            self.bridges.external_access_by_link(0),
            self.bridges.external_access_by_link(1),
        )
        return {link: ipv4.get(link, False) or ipv6.get(link, False) for link in ipv4 | ipv6}

    def host_networks(self) -> HostSubnets:
        """Return the networks that this machine is in or has a route to.

        The node's own network and the VXLAN for published ports are left out. Users' bridges are
        included, but not their addresses.
        """
        names = {self._names.bridge, self._names.mesh}
        links = [rtnl.parse_link(found) for found in self._home.dump(rtnl.get_links())]
        own = {link.index for link in links if link.name in names}
        bridges = {link.index for link in links if link.name in self.bridges.links}
        dumps = [self._home.dump(rtnl.get_addresses(family)) for family in (AF_INET, AF_INET6)]
        addresses = (rtnl.parse_address(found) for dump in dumps for found in dump)
        routes = map(rtnl.parse_route, self._home.dump(rtnl.get_routes()))
        return find_host_subnets(
            routes, own, [item for item in addresses if item.index not in bridges]
        )

    def dropped_packets(self) -> DroppedPackets:
        """Return the overlay packets that this node has dropped, because no node sent them."""
        try:
            return self._nat.dropped_packets()
        except OSError:  # another program removed the table; the next repair restores it
            return DroppedPackets()

    def retry_busy_ports(self) -> None:
        """Publish ports that were in use on this node, but are free now.

        Also give IPv6 to new sandboxes, for their ports or as their way out.
        """
        self._follow6()
        if self._published.reserve_freed_ports():
            self._published.publish((), published_port_backends(self._table))
        self._entry6.retry_busy_ports(self._table)

    def port_errors(self) -> tuple[str, ...]:
        """Return a sentence with the reason for each published port that does not answer here."""
        return (*self._published.port_errors(), *self._entry6.port_errors())

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return warnings about users' bridges and IPv6, and from the last firewall check."""
        firewalls = (*self._firewalls, self._firewalld)
        lines = (line for firewall in firewalls for line in firewall.warnings)
        return (*self.bridges.problems.values(), *self._entry6.warnings, *lines)

    def _admit(self) -> None:
        for family in (self._nat, self._nat6):
            family.set_bridges(self.bridges.links)
        began, self._settings.began_forwarding = self._settings.began_forwarding, set()
        for version, firewall in zip((4, 6), self._firewalls, strict=True):
            if version in began:
                firewall.set_drop_policy()
            firewall.sync_rules()
        self._firewalld.sync_trusted_zone()


def _on_node_bridge(endpoints: Iterable[Endpoint]) -> list[IPv4Interface]:
    return [IPv4Interface(one.address) for one in endpoints if not one.network_id]
