"""Configures the kernel for all networks of this node.

The kernel has no transaction that covers links, routes and firewall rules. Its state outlives the
daemon, and other programs change it, too. So it must be possible at any time to work out that state
from the endpoint table and the records, to compare it, and to restore it.

The methods make the kernel match the endpoint table and the records. After an error, the kernel may
have only a part of a change, until `ClusterNetworks` repairs it. Methods that read or change the
kernel's state run one after the other, on the thread of `NamespaceHelper`.
"""

import logging
import random
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from socket import AF_INET, AF_INET6

from common.errors import Unavailable
from common.protocol.endpoint_table import IngressBackend, NetworkChange, key
from worker.network import ipv6_forwarding
from worker.network.bridge import node_bridge
from worker.network.bridge.node_bridge import NodeBridge
from worker.network.bridge.user_bridges import Bridges
from worker.network.controller.attached_networks import (
    VXLAN_OVERHEAD,
    AttachedNetworks,
    Membership,
)
from worker.network.controller.ingress_ipv6 import IngressIPv6
from worker.network.controller.mtu import shared_mtu
from worker.network.drift import Drift, KernelFact, compare
from worker.network.endpoint_table import Table, TableChanges
from worker.network.host_networks import HostNetworks, surroundings
from worker.network.host_settings import HostSettings
from worker.network.ingress.firewalld import Firewalld
from worker.network.ingress.guards import Names
from worker.network.ingress.host_firewall import Firewall
from worker.network.ingress.nat_table import NatTable, Refused
from worker.network.ingress.port_allocator import Ports
from worker.network.ingress.port_publisher import PortPublisher, all_ports
from worker.network.ipam import Address, node_subnet
from worker.network.local.spec import LocalNetwork
from worker.network.netlink import nft, rtnl
from worker.network.netlink.connection import NETFILTER, ROUTE, Channel
from worker.network.netlink.notifications import Notifications
from worker.network.netns import NamespaceHelper
from worker.network.overlay import published_ports_vxlan
from worker.network.overlay.encryption import Tunnel
from worker.network.overlay.overlay import facts as overlay_facts
from worker.network.overlay.published_ports_vxlan import Mesh
from worker.network.sandbox.isolator import Isolator
from worker.network.sandbox.present import PresentSandboxes
from worker.network.sandbox.sandbox import SandboxRecord
from worker.network.sandbox.sandboxes import SandboxManager
from worker.network.stale_flows import Stale, StaleFlows
from worker.network.state_files import Journal

Part = tuple[str, str]
log = logging.getLogger(__name__)

_UNDERLAY_MTU = 1500  # assumed until the node's address in the cluster is known


class DataPlane:
    """The kernel's network state: bridges, overlays, sandboxes, firewall rules."""

    def __init__(
        self,
        *,
        helper: NamespaceHelper,
        journal: Journal,
        run_dir: Path,
        owner: str,
        mtu: int,
        rng: random.Random,
        sources: Sequence[str] = (),
    ) -> None:
        self._sources = [IPv4Network(source) for source in sources]
        self._helper = helper
        self._journal = journal
        self._netns = run_dir / "netns"
        self._owner = owner
        self._configured_mtu = mtu
        # The MTU of this node's interface, or its setting: now, and when the mesh was opened
        self.own_mtu = self._mtu_at_join = mtu or _UNDERLAY_MTU
        self._resized_to = 0  # the MTU that `follow_mtu` has given to all links; 0: none yet
        self._ports = Ports(rng)
        self._settings = HostSettings()
        self._notifications: Notifications | None = None
        self._mesh: Mesh | None = None
        self._present = present = PresentSandboxes()
        self.flows = StaleFlows()
        self._networks = AttachedNetworks(
            helper=helper,
            journal=journal,
            directory=self._netns,
            present=present,
            flows=self.flows,
            underlay_mtu=mtu or _UNDERLAY_MTU,
        )
        self.sandboxes = SandboxManager(
            helper=helper,
            journal=journal,
            directory=self._netns,
            ports=self._ports,
            attacher=self._networks,
            present=present,
            flows=self.flows,
            rng=rng,
        )
        # addresses of containers that may be running, but whose records cannot be read
        self.taken: list[Address] = []
        self._namespaces, self._records = self.sandboxes.namespaces, self.sandboxes.records
        self.vips = self._networks.vips

    def open(self) -> int:
        """Open the netlink connections and the node's bridge.

        Return the number in the bridge's name.
        """
        self._home = Channel.open(ROUTE)
        self._filter = Channel.open(NETFILTER)
        try:
            self._notifications = Notifications()
        except OSError as error:
            log.warning(
                "the kernel sends no notifications, so changes are found later, by comparisons: %s",
                error,
            )
        self.tunnel = Tunnel(self._helper, self._home, self._netns / "tunnel")
        self._bridge = NodeBridge.open(self._home, self._helper.home, self._owner, self._settings)
        name, link = self._bridge.name, self._bridge.link
        self._names = Names(table=name, bridge=link, mesh=f"{name}-ing", closed=self._bridge.closed)
        self._table = NatTable(
            channel=self._filter, names=self._names, flows=self.flows, sources=self._sources
        )
        names6 = Names(nft.Ip6(name), link, self._names.mesh, ipv6_forwarding.serves_loopback())
        self._table6 = NatTable(channel=self._filter, names=names6, flows=self.flows)
        self.sandboxes.open(Isolator(self._bridge), self._table, self._table6)
        self._published = PortPublisher(self._ports, self._table)
        published6 = self._published6 = PortPublisher(self._ports, self._table6, "::")
        self._entry6 = IngressIPv6(
            home=self._home,
            names=self._names,
            table=self._table6,
            published=published6,
            sandboxes=self.sandboxes,
            settings=self._settings,
        )
        self.bridges = Bridges(
            home=self._home,
            filter_=self._filter,
            owner=self._owner,
            own=(link, self._names.mesh),
            settings=self._settings,
            mtu=lambda: self.own_mtu,
        )
        self._networks.open(self._home, self.tunnel, self._bridge, self.bridges, self._table)
        self._firewalls = (
            Firewall(self._filter, name, lambda: self.bridges.open_links(0)),
            Firewall(self._filter, name, self._links6, ipv6=True),
        )
        self._firewalld = Firewalld(self._filter, name, self._user_bridges)
        return self._bridge.number

    def start(
        self,
        subnets: Sequence[IPv4Network],
        member: Membership | None,
        table: Table,
        networks: Iterable[LocalNetwork] = (),
    ) -> bool:
        """Configure the kernel for `subnets` and `networks`, and restore an earlier daemon's state.

        Kernel state that is not needed any more is removed. Return whether the kernel is configured
        for the cluster. If it is not, although `member` is set, the machine may have another
        address now: then call `join` with the new address.
        """
        # Keep the old nftables tables until the new ones are complete, because a published port
        # that is missing even for a moment refuses connections.
        with self._table.in_one_step(), self._table6.in_one_step():
            return self._start(subnets, member, table, networks)

    def _start(
        self,
        subnets: Sequence[IPv4Network],
        member: Membership | None,
        table: Table,
        networks: Iterable[LocalNetwork],
    ) -> bool:
        self._bridge.set_subnets(tuple(subnets))
        if member is None:
            self._table.load(subnets, vxlan=0)
        else:
            self._table.load(subnets, vxlan=member.port, pool=IPv4Network(member.pool))
        self._networks.member = member
        joined = False
        if member is None:
            published_ports_vxlan.remove_all(self._home, self._filter, self._names)
        else:
            self.tunnel.open()
            joined = self._rejoin(member)
        networks = list(networks)
        kept = self._journal.lost("networks", [network.id for network in networks])
        for problem in self.bridges.start(networks, kept):
            log.error("%s", problem)
        self._admit()
        lost = self._networks.adopt(table)
        overlays = self._networks.overlays.keys() | lost
        self.sandboxes.adopt(table, overlays)
        for record in self._records.values():
            self._reattach(record)
        self._networks.remove_unused()
        kept_at = map(self._networks.path_of, self._networks.overlays.keys() | lost)
        self.taken = self.sandboxes.sweep([*kept_at, *self.tunnel.paths])
        if member is not None:
            self._forget_ended_backends(member.node_id, table)
        self._program_peers(table)
        self._narrow(table)
        self._published.publish((), all_ports(table))
        self._follow6(table)
        if member is not None:
            self.vips.sockets.load()
        return joined

    def _forget_ended_backends(self, node_id: str, table: Table) -> None:
        """Remove this node's backends from the saved table if their containers are gone.

        After a reboot, their addresses lead nowhere, and soon to containers of other services.
        """
        here = {record.sandbox.node_address for record in self._records.values()}
        here |= set(map(str, self.taken))
        backends = (item for item in table.items() if isinstance(item, IngressBackend))
        gone = (item for item in backends if item.node_id == node_id and item.address not in here)
        table.apply(NetworkChange(removes=tuple(map(key, gone))))

    def _rejoin(self, member: Membership) -> bool:
        try:
            self._open_mesh(member, self._underlay_mtu(member), adopt=True)
        except (Unavailable, OSError):
            self._mesh = None
            return False
        return True

    def close(self) -> None:
        """Close the netlink connections.

        The kernel keeps the state that running containers and published ports need. If there are
        none, everything is removed.
        """
        self.vips.sockets.close()
        if not (self._records or self._present.lost or self._table.published):
            self._entry6.stop()
            published_ports_vxlan.remove_all(self._home, self._filter, self._names)
            self._networks.destroy_all()
            self.tunnel.destroy()
            for firewall in (*self._firewalls, self._firewalld):
                firewall.withdraw()
            self._table.destroy()
            self._table6.destroy()
            self.bridges.close()
            self._bridge.destroy()
            for firewall in self._firewalls:
                firewall.end_forwarding()
        self.sandboxes.close()
        self._networks.close()
        self.tunnel.close()
        self._ports.close()
        if self._notifications is not None:
            self._notifications.close()
        self._home.close()
        self._filter.close()

    def join(self, member: Membership, subnets: Sequence[IPv4Network], table: Table) -> None:
        """Configure the kernel for the membership `member`.

        Kernel state that was created for an earlier membership is created again. Raises OSError,
        Unavailable.
        """
        mtu = self._underlay_mtu(member)
        self._entry6.stop()
        # This fails if another program uses the port. The node's bridge does not change until then,
        # so new containers can still reach other networks.
        self._open_mesh(member, mtu, adopt=False)
        self._bridge.set_subnets(tuple(subnets))
        self.sandboxes.introduce_all()
        self._networks.member = member
        self._table.load(subnets, vxlan=member.port, pool=IPv4Network(member.pool))
        self._networks.rewire(member, table)
        self._program_peers(table)
        self._narrow(table)
        self._published.publish((), all_ports(table))
        self._follow6(table)
        self.vips.sockets.load()

    def _underlay_mtu(self, member: Membership) -> int:
        if member.behind_nat:
            return self._configured_mtu or node_bridge.default_route_mtu(self._home)
        return self._configured_mtu or node_bridge.underlay_mtu(self._home, member.address)

    @property
    def mtu(self) -> int:
        """Return the size of the largest packets that this node sends to other nodes."""
        return self._networks.underlay_mtu

    @property
    def mesh_name(self) -> str:
        return self._names.mesh

    def follow_mtu(self, member: Membership, table: Table) -> None:
        """Make all links fit the MTUs of this node's interface and of the cluster.

        After an error, call it again. Raises OSError, Unavailable.
        """
        self.own_mtu = self._underlay_mtu(member)
        mtu = shared_mtu(self.own_mtu, member.mtu, self._mtu_at_join)
        if mtu == self._resized_to or self._mesh is None:
            return
        if mtu != self.mtu:
            log.info("the MTU between nodes is now %d", mtu)
        self._resized_to, self._networks.underlay_mtu = 0, mtu
        self._mesh.resize(mtu - VXLAN_OVERHEAD)
        self.tunnel.join(member.index, member.port + 1, mtu)
        self._networks.resize(table)
        self._resized_to = mtu

    def _open_mesh(self, member: Membership, own_mtu: int, adopt: bool) -> None:
        self.own_mtu = self._mtu_at_join = own_mtu
        self._networks.underlay_mtu = mtu = shared_mtu(own_mtu, member.mtu, own_mtu)
        self._resized_to = 0
        if not adopt:
            published_ports_vxlan.remove_all(self._home, self._filter, self._names)
        self._mesh = Mesh(
            home=self._home,
            filter=self._filter,
            names=self._names,
            settings=self._settings,
            pool=member.pool,
            own=member.index,
        )
        self._mesh.open(member.source, member.port, mtu - VXLAN_OVERHEAD, adopt)
        self.tunnel.join(member.index, member.port + 1, mtu)

    def leave(self, subnets: Sequence[IPv4Network]) -> None:
        """Remove the kernel state that belongs to the cluster."""
        self.vips.sockets.close()
        self._entry6.stop()
        published_ports_vxlan.remove_all(self._home, self._filter, self._names)
        self._mesh = self._networks.member = None
        self._networks.underlay_mtu = self.own_mtu
        self._settings.forget(self._names.mesh)
        self._networks.destroy_all()
        self.tunnel.destroy()
        self._published.close()
        self.set_subnets(subnets)

    def set_subnets(self, subnets: Sequence[IPv4Network]) -> None:
        """Set the subnets of the node's own bridge."""
        self._bridge.set_subnets(tuple(subnets))
        self.sandboxes.introduce_all()
        self._table.load(subnets)

    def repair(self, table: Table) -> None:
        """Make the kernel's state match `table`, whatever that state was before."""
        table.index()
        self._restore_links()
        self.sandboxes.finish_changes(table)
        self._networks.remove_unused()
        private = {name: one for name, one in self._records.items() if one.spec.mode == "private"}
        for record in private.values():
            self._reattach(record)
        # `_reattach` makes the overlays send packets for a sandbox's MAC to this sandbox, even if
        # the MAC now belongs to a container on another node. The repair of the overlays corrects
        # this, so it comes later.
        for network_id, overlay in self._networks.overlays.items():
            overlay.repair(self._networks.remotes(network_id, table))
            self._networks.fill(network_id, table)
            self.sandboxes.follow_subnets(network_id, table)
        for name, record in private.items():
            self.sandboxes.isolator.isolate(self._namespaces[name], record)
            self.vips.reload(name, table)
        if self._networks.member is not None:
            self.vips.sockets.load()
        if self._mesh is not None:
            self._mesh.refresh()
        self.tunnel.refresh()
        for family, ports in enumerate((self._table, self._table6)):
            ports.load(hosts=self.sandboxes.host_targets(family))
        self.bridges.load()
        self._admit()
        self._program_peers(table)
        self._narrow(table)
        self._published.renew(all_ports(table))
        self._entry6.forget()
        self._follow6(table)
        self._entry6.publish(table)

    def _restore_links(self) -> None:
        """Restore links, addresses and sysctls of this machine if they were changed."""
        if missing := {item.fact for item in self._link_differences()}:
            if missing & self._bridge.wanted():
                self._bridge.restore()
            if self._mesh is not None and missing & self._mesh.links():
                self._mesh.restore()
            self.bridges.restore(missing)
            self._entry6.restore()
        self._settings.restore()

    def _reattach(self, record: SandboxRecord) -> None:
        for endpoint in record.legs:
            if endpoint.near:
                # There is no veth pair if the container has ended, or if it has a macvlan link.
                with suppress(OSError):
                    self._networks.attach(endpoint)

    def parts(self) -> list[Part]:
        """Return the parts of the network state, which `differences` compares one at a time."""
        return [
            ("machine", ""),
            ("names", ""),
            ("sockets", ""),
            *(("overlay", network_id) for network_id in self._networks.overlays),
            *(("sandbox", name) for name in self._namespaces),
        ]

    def differences(self, part: Part, table: Table) -> list[Drift]:
        """Return where the kernel's state of `part` does not match `table`.

        The result is empty if the part no longer exists.
        """
        kind, name = part
        if kind == "machine":
            return self._machine_differences(table)
        if kind == "names":
            return table.differences()
        if kind == "sockets":
            return self.vips.socket_differences(table)
        if kind == "overlay" and name in self._networks.overlays:
            macs = (
                endpoint.mac
                for record in self._records.values()
                for endpoint in record.endpoints_on(name)
            )
            wanted = overlay_facts(self._networks.remotes(name, table), macs)
            found = self._networks.overlays[name].facts()
            # For a moment, the bridge can still have the port and the MAC of a removed sandbox.
            gone = {fact for fact in found - wanted if fact[0] == "port"}
            return compare("overlay", name, wanted, found - gone)
        if kind == "sandbox" and name in self._namespaces:
            lost = self.sandboxes.isolator.differences(self._namespaces[name], name)
            return lost + self.vips.sandbox_differences(name, table)
        return []

    @property
    def notified(self) -> list[int]:
        """Return descriptors that become readable when `is_as_left` has to be called.

        Call this on the event loop.
        """
        if self._notifications is None:
            return []
        return [sock.fileno() for sock in self._notifications.sockets]

    def is_as_left(self) -> bool:
        """Return False if another program may have changed the firewall or Shoal's links.

        Only changes since the last call count, because each call reads the kernel's waiting
        notifications.
        """
        mesh = self._mesh.index if self._mesh is not None else 0
        links = {mesh} | self._bridge.indexes | self.bridges.indexes
        changed = self._notifications is not None and self._notifications.any_relevant(
            links, mesh, self._home.port
        )
        return self._table.is_as_left and not changed

    def _link_differences(self) -> list[Drift]:
        """Return links that are missing or down, and missing addresses, as differences."""
        wanted = self._bridge.wanted() | self.bridges.wanted() | self._entry6.wanted()
        if self._mesh is not None:
            wanted |= self._mesh.links()
        links = [rtnl.parse_link(found) for found in self._home.dump(rtnl.get_links())]
        names = {link.index: link.name for link in links}
        found: set[KernelFact] = {("up", link.name) for link in links if link.up}
        for family in (AF_INET, AF_INET6):
            for item in map(rtnl.parse_address, self._home.dump(rtnl.get_addresses(family))):
                found.add(("address", names.get(item.index, ""), str(item.interface)))
        return compare("links", "", wanted - found, set())

    def _machine_differences(self, table: Table) -> list[Drift]:
        found, nodes = self._link_differences(), {}
        found += compare("settings", "", self._settings.wanted(), self._settings.facts())
        if self._mesh is not None:
            peers = self._networks.peers(table)
            found += compare("mesh", "", self._mesh.wanted(peers), self._mesh.facts())
            nodes = self._mesh.sources(peers)
        found += self.tunnel.differences(self._networks.ends(table), self._networks.encrypts)
        ports = self._published.answered(all_ports(table))
        wanted = self._table.wanted(ports, nodes, self.sandboxes.host_targets(0))
        found += self.bridges.differences()
        for firewall in (*self._firewalls, self._firewalld):
            found += compare("firewall", "", firewall.missing(), set())
        found += compare("ports", "", wanted, self._table.facts())
        return found + self._entry6.differences(table)

    def apply(self, touched: TableChanges, table: Table) -> None:
        """Make the kernel's state match `table`, but only the parts that are in `touched`."""
        if touched.peers:
            self._program_peers(table)
        self._networks.follow(touched, table)
        for network_id in touched.networks:
            self.sandboxes.follow_subnets(network_id, table)
        self.vips.follow(touched, table)
        # Before `publish`, because the same batch may give one of these addresses to a new task.
        gone = set(filter(None, touched.gone_ingress))
        self.flows.add(Stale(gone=gone | self._entry6.addresses_of(gone)))
        if touched.published:
            self._narrow(table)
        self._published.publish(touched.ports_gone, all_ports(table, touched.published))
        self._entry6.publish(table, touched.ports_gone, touched.published)
        if touched.peers or touched.ports_gone or (touched.published and not self._entry6.links):
            self._follow6(table)

    def _narrow(self, table: Table) -> None:
        """Make published ports answer only where and when their services allow it."""
        self._published.shared = self._published6.shared = table.shared()
        ports = table.narrow()
        for family in (self._table, self._table6):
            family.narrow(ports)

    def _program_peers(self, table: Table) -> None:
        if self._mesh is None:
            return
        peers = self._networks.peers(table)
        self._mesh.program(peers)
        self._table.set_nodes(self._mesh.sources(peers))
        # Without encrypted networks, the other nodes are not added to the WireGuard tunnel, which
        # saves memory.
        self.tunnel.program(self._networks.ends(table) if self._networks.encrypts else {})

    def _follow6(self, table: Table) -> None:
        """Start or stop publishing the cluster's ports at IPv6 addresses, as needed."""
        member = self._networks.member
        if self._mesh is None or member is None:
            return
        others, writes = self._networks.peers(table), self._mesh.writes_nodes
        if self._entry6.follow(table, others, member.pool, member.index, writes):
            self._admit()
            self.sandboxes.introduce_all()
            self._entry6.publish(table)

    def _links6(self) -> dict[str, bool]:
        return self.bridges.open_links(1) | dict.fromkeys(self._entry6.links, False)

    def _user_bridges(self) -> dict[str, bool]:
        """Return the bridges of users' networks, and whether each is open to other machines."""
        ipv4, ipv6 = self.bridges.open_links(0), self.bridges.open_links(1)
        return {link: ipv4.get(link, False) or ipv6.get(link, False) for link in ipv4 | ipv6}

    def host_networks(self) -> HostNetworks:
        """Return the networks that this machine is in or has a route to.

        The node's own network and the VXLAN for published ports are left out. Users' bridges are
        included, but not their IPv6 addresses.
        """
        names = {self._names.bridge, self._names.mesh}
        links = [rtnl.parse_link(found) for found in self._home.dump(rtnl.get_links())]
        own = {link.index for link in links if link.name in names}
        bridges = {link.index for link in links if link.name in self.bridges.links}
        ipv6 = map(rtnl.parse_address, self._home.dump(rtnl.get_addresses(AF_INET6)))
        routes = map(rtnl.parse_route, self._home.dump(rtnl.get_routes()))
        return surroundings(routes, own, [item for item in ipv6 if item.index not in bridges])

    def refused(self) -> Refused:
        """Return the overlay packets that this node has dropped, because no node sent them."""
        try:
            return self._table.refused()
        except OSError:  # another program removed the table; the next repair restores it
            return Refused()

    def retry_ports(self, table: Table) -> None:
        """Publish ports that were in use on this node, but are free now.

        Also publish the ports of new sandboxes at IPv6 addresses.
        """
        self._follow6(table)
        if self._published.reserve_freed():
            self._published.publish((), all_ports(table))
        self._entry6.retry(table)

    def unanswered(self) -> tuple[str, ...]:
        """Return a sentence with the reason for each published port that does not answer here."""
        return (*self._published.unanswered(), *self._entry6.unanswered())

    @property
    def firewall_warnings(self) -> tuple[str, ...]:
        """Return the warnings from the last check of the machine's own firewall."""
        firewalls = (*self._firewalls, self._firewalld)
        return tuple(line for firewall in firewalls for line in firewall.warnings)

    def _admit(self) -> None:
        for table in (self._table, self._table6):
            table.set_bridges(self.bridges.links)
        began, self._settings.began_forwarding = self._settings.began_forwarding, set()
        for version, firewall in zip((4, 6), self._firewalls, strict=True):
            if version in began:
                firewall.drop_by_default()
            firewall.admit()
        self._firewalld.admit()

    def create_network(self, network: LocalNetwork) -> None:
        """Create the kernel state of a user's network. Raises the errors of `Bridges.create`."""
        self.bridges.create(network)
        try:
            self._admit()
        except BaseException:
            self.bridges.remove(network.id)
            raise

    def remove_network(self, network_id: str) -> None:
        self.bridges.remove(network_id)
        self._admit()


def default_subnet(pool: str, number: int) -> IPv4Network:
    """Return the subnet of a node outside a cluster.

    This subnet is at the end of the pool. Members of a cluster get subnets from its beginning.
    """
    return node_subnet(pool, -1 - number)


def subnets_of(records: Iterable[SandboxRecord], current: IPv4Network) -> tuple[IPv4Network, ...]:
    """Return `current`, and older subnets in which existing sandboxes still have addresses."""
    found = {current}
    for record in records:
        for endpoint in record.legs:
            if not endpoint.network_id:
                found.add(IPv4Interface(endpoint.address).network)
    return tuple(sorted(found))
