"""Writes the node's own nftables table: published ports, and containers' access to other networks.

All nodes answer requests to the cluster's published ports, except ports that are in use there. The
node that a client has connected to is the entry node. It sends each new connection to any active
task of the service. For clients outside the cluster, it changes only the destination (DNAT), so the
task sees the client's address.

Packets to a task on another node go through a VXLAN (`overlay/routing_mesh.py`). From
their source MAC address, the task's node knows the entry node. The task's node marks the
connection, and routes the replies back through the entry node, which reverses the DNAT. So
containers need only a default route.
"""

import errno
import logging
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from socket import AF_INET, AF_INET6, IPPROTO_TCP
from typing import NamedTuple

from common.model.cluster import NODE_PREFIX
from worker.network import drift
from worker.network.conntrack_cleanup import ConntrackSweepQueue, StaleConnections
from worker.network.drift import KernelFact
from worker.network.ingress import filter_rules
from worker.network.ingress.conntrack_zones import (
    preserve_unzoned_flows,
    remove_unzoned_table,
    zone_rules,
)
from worker.network.ingress.filter_rules import MESH_VNI, TableAndLinkNames, encode_vni_key
from worker.network.loadbalancer import nft_maps
from worker.network.loadbalancer.nft_maps import (
    BackendGroups,
    MapEdit,
    address_key,
    registers_needed,
)
from worker.network.netlink import expr, nft, nft_reload
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

Range = IPv4Network | IPv6Network

# published port -> address ranges at which it answers
Narrow = Mapping[tuple[str, int], tuple[str, ...]]
_EVERYWHERE: Narrow = {}

_REPLY = b"\x01"
_MARK_BASE = 0x10000
# Before iptables: the first chain that redirects a connection wins, and Docker may have the port.
_REDIRECTING = nft.DSTNAT - 1
_PORT_KEY = ((nft.PROTOCOL, 1), (nft.SERVICE, 2))
_LOOPBACK = {False: ip_network("127.0.0.0/8"), True: ip_network("::1/128")}

log = logging.getLogger(__name__)


class HostPortMapping(NamedTuple):
    """A port of this node that is published for a single container, and leads to its sandbox.

    `host` "" or "::" means all IPv4 or all IPv6 addresses of the node. `address` is the sandbox's
    address of the same IP version.
    """

    host: str
    protocol: str
    published: int
    address: str
    target: int


class DroppedPackets(NamedTuple):
    """Overlay packets that were dropped, because their source is no node."""

    packets: int = 0  # since the table was last replaced
    senders: tuple[str, ...] = ()  # some source addresses of the last half minute


def ingress_fwmark(index: int) -> int:
    """Return the packet mark for connections that entered the cluster at node `index`."""
    return _MARK_BASE + index


def mesh_mac(index: int) -> str:
    """Return the MAC address of node `index` in the VXLAN for published ports.

    Raises OverflowError if `index` is 2**32 or more.
    """
    return "02:ee:" + index.to_bytes(4, "big").hex(":")


def node_index_from_mac(mac: str) -> int:
    """Return the index of the node that has this MAC address in the VXLAN for published ports."""
    return int.from_bytes(bytes.fromhex(mac.replace(":", ""))[2:], "big")


def ruleset(
    names: TableAndLinkNames,
    subnets: Sequence[Range],
    vxlan: int = 0,
    narrow: Narrow = _EVERYWHERE,
    *,
    pool: Range | None = None,
    zones: bool = True,
    sources: Sequence[IPv4Network] = (),
) -> list[Message]:
    """Return netlink messages that fill the nftables table, without published ports and nodes.

    `vxlan`: the UDP port of the overlays; 0 outside a cluster, and for IPv6. `narrow`: ports that
    answer only at some addresses. `pool`: the address range of all nodes' subnets. `zones`: whether
    the kernel supports conntrack zones. `sources`: see `filter_rules.vxlan_port_rules`.
    """
    table, shape = names.table, names.layout
    address = shape.backend[0]
    entering = _enter(names, narrow)
    # A neighbour can send packets for loopback addresses. The kernel drops them when it routes
    # them, but not if they were redirected before. The machine's own are redirected in `out`.
    arriving = [[*expr.match_daddr(_LOOPBACK[shape.is_ipv6]), expr.verdict(nft.ACCEPT)], *entering]
    return [
        *nft_maps.add_maps(table, shape),
        nft.add_map(table, "nodes", [(nft.ETHER_ADDR, 6)], [(nft.MARK, 4)]),
        nft.add_map(table, "vteps", [address], [(nft.MARK, 4)]),
        nft.add_set(table, "callers", [address, address]),
        nft.add_set(table, "vnis", [(nft.MARK, 4)]),
        nft.add_set(table, "inside", [(nft.IFNAME, 16)]),
        nft.add_map(table, "hp", _PORT_KEY, shape.backend),
        nft.add_map(table, "hpa", [address, *_PORT_KEY], shape.backend),
        nft.add_base_chain(table, "guard", "filter", nft.PREROUTING, nft.RAW),
        nft.add_chain(table, "first"),
        *(zone_rules(table, names.mesh, subnets) if zones else ()),
        *filter_rules.block_direct_access_rules(names, subnets, pool),
        *filter_rules.block_gateway_rules(names, subnets, pool),
        *filter_rules.anti_spoofing_rules(names, subnets),
        *(filter_rules.vxlan_port_rules(names, vxlan, sources) if vxlan else ()),
        *_steer(names),
        *nft_maps.nat_chains(table, "pre", nft.PREROUTING, _REDIRECTING, arriving),
        *nft_maps.nat_chains(table, "out", nft.OUTPUT, _REDIRECTING, entering),
        nft.add_base_chain(table, "inp", "filter", nft.INPUT, nft.FILTER),
        *(
            nft.add_rule(table, "inp", *expr.match_iifname(link), expr.verdict(nft.DROP))
            for link in names.closed
        ),
        nft.add_rule(table, "inp", *nft_maps.reject_rule(shape, expr.match_local_address())),
        *_refuse_own_clients(names),
        *_leave(names, subnets),
    ]


def _refuse_own_clients(names: TableAndLinkNames) -> list[Message]:
    """Return rules that refuse this machine's TCP connections to ports without backends.

    The chain `inp` would be too late: by then, conntrack has stored such a connection as one that
    is not redirected. The next one from its source port would be refused, even if there is a task.

    UDP is left to `inp`, or `send` would fail with EPERM. `_redirect_udp` deletes its entries.
    """
    tcp = expr.load_l4proto(0), expr.compare(0, bytes([IPPROTO_TCP]))
    refuse = nft_maps.reject_rule(names.layout, [*tcp, *expr.match_local_address()])
    return [
        nft.add_base_chain(names.table, "own", "filter", nft.OUTPUT, nft.FILTER),
        nft.add_rule(names.table, "own", *refuse),
    ]


def _steer(names: TableAndLinkNames) -> list[Message]:
    """Return rules that mark connections from other nodes, and the replies to them.

    The mark selects the route back to the entry node. All packets of the machine pass these rules.
    So each rule begins with a condition that is false for most packets.
    """
    table = names.table
    return [
        nft.add_base_chain(table, "steer", "filter", nft.PREROUTING, nft.MANGLE),
        nft.add_rule(
            table,
            "steer",
            *expr.match_ct_flag(expr.CT_STATE, expr.NO_CONNECTION),
            expr.goto("first"),
        ),
        nft.add_rule(
            table,
            "first",
            *expr.match_iifname(names.mesh),
            expr.ether_source(0),
            expr.lookup_map("nodes", 0, 0),
            expr.set_ct_mark(0),
        ),
        # A node that has joined again can be faster than the news of its index. Its connection
        # would have no way back for as long as the client sends. The client's next packet has one.
        nft.add_rule(
            table,
            "first",
            *expr.match_iifname(names.mesh),
            expr.load_ct(expr.CT_MARK, 0),
            expr.compare(0, bytes(4)),
            expr.verdict(nft.DROP),
        ),
        nft.add_rule(
            table,
            "steer",
            expr.load_ct(expr.CT_MARK, 0),
            expr.compare(0, bytes(4), unequal=True),
            expr.load_ct(expr.CT_DIRECTION, 0),
            expr.compare(0, _REPLY),
            *expr.match_iifname(names.bridge),
            expr.load_ct(expr.CT_MARK, 0),
            expr.set_mark(0),
        ),
    ]


def _pass_by(names: TableAndLinkNames, narrow: Narrow) -> list[list[bytes]]:
    """Return rules for published ports that answer only at some of the node's addresses.

    These rules exclude packets to the node's other addresses from the redirection.
    """
    version = 6 if names.layout.is_ipv6 else 4
    found = []
    for port, texts in sorted(narrow.items()):
        ranges = [one for one in map(ip_network, texts) if one.version == version]
        elsewhere = [part for one in ranges for part in expr.match_daddr(one, unequal=True)]
        found.append([*expr.match_dport(*port), *elsewhere, expr.verdict(nft.ACCEPT)])
    return found


def _enter(names: TableAndLinkNames, narrow: Narrow) -> list[list[bytes]]:
    """Return rules that redirect requests to published ports.

    Ports that are published for a single container come first, then ports of services.
    """
    shape = names.layout
    destination = expr.ip6_destination(0) if shape.is_ipv6 else expr.ip_destination(0)
    after = registers_needed(shape.backend[:1])
    by_address = [destination, expr.load_l4proto(after), expr.destination_port(after + 1)]
    refuse = [destination, expr.compare(0, IPv6Address(1).packed), expr.verdict(nft.ACCEPT)]
    return [
        *([] if names.loopback else [refuse]),
        [*by_address, expr.lookup_map("hpa", 0, 0), shape.dnat_expression],
        [
            *expr.match_local_address(),
            shape.load,
            expr.lookup_map("hp", 0, 0),
            shape.dnat_expression,
        ],
        *_pass_by(names, narrow),
        [*expr.match_local_address(), *nft_maps.backend_selection_rule(shape)],
    ]


def _leave(names: TableAndLinkNames, subnets: Sequence[Range]) -> list[Message]:
    """Return rules that replace the source address of packets by the node's own address.

    Without this, there would be no replies to redirected packets from loopback addresses, from one
    sandbox to another, and from the machine itself.

    Redirected packets from another node's own processes also get the node's address. The task may
    run on that other node, which drops packets that arrive with its own address as source. If
    they come from a further address of that node, they keep it unless the task does run there.

    The last rules are for packets from containers to other networks.
    """
    table, bridge = names.table, names.bridge
    translated = expr.match_ct_flag(expr.CT_STATUS, expr.STATUS_DNAT)
    loopback = expr.match_saddr(_LOOPBACK[names.layout.is_ipv6])
    masquerade = expr.masquerade()
    to_bridge = expr.match_oifname(bridge)
    found = [
        nft.add_base_chain(table, "post", "nat", nft.POSTROUTING, nft.SRCNAT),
        nft.add_rule(table, "post", *translated, *loopback, masquerade),
        nft.add_rule(
            table, "post", *translated, *expr.match_iifname(bridge), *to_bridge, masquerade
        ),
        nft.add_rule(
            table,
            "post",
            *translated,
            *expr.match_local_address(source=True),
            *to_bridge,
            masquerade,
        ),
    ]
    found.append(
        nft.add_rule(
            table,
            "post",
            *translated,
            *expr.match_oifname(names.mesh),
            expr.ip6_source(0) if names.layout.is_ipv6 else expr.ip_source(0),
            expr.lookup_map("vteps", 0, 0),
            masquerade,
        )
    )
    if not names.layout.is_ipv6:
        node_bits = IPv4Network((0, NODE_PREFIX)).netmask.packed
        pair = expr.ip_source(0), expr.ip_destination(1), expr.bitwise_and(1, node_bits)
        to_caller = *expr.match_oifname(names.mesh), *pair, expr.lookup_set("callers", 0)
        found.append(nft.add_rule(table, "post", *translated, *to_caller, masquerade))
    for subnet in subnets:
        elsewhere = [
            *expr.match_oifname(bridge, unequal=True),
            *expr.match_oifname(names.mesh, unequal=True),
        ]
        inside = expr.match_saddr(subnet)
        found.append(nft.add_rule(table, "post", *inside, *elsewhere, masquerade))
    return found


def mesh_mac_bytes(index: int) -> bytes:
    return bytes.fromhex(mesh_mac(index).replace(":", ""))


def _link_key(name: str) -> bytes:
    return name.encode().ljust(16, b"\0")


def _host_key(port: HostPortMapping) -> tuple[str, bytes]:
    key = nft_maps.encode_port_key(port.protocol, port.published)
    return ("hp", key) if port.host in ("", "::") else ("hpa", address_key(port.host) + key)


def _host_elements(ports: Iterable[HostPortMapping]) -> dict[str, list[nft.Element]]:
    """Return the elements by map. With a message for each, errors could overflow the socket."""
    found: dict[str, list[nft.Element]] = {"hp": [], "hpa": []}
    for port in ports:
        name, key = _host_key(port)
        found[name].append(nft.Element(key, nft_maps.encode_backend(port.address, port.target)))
    return found


def _all(nodes: Mapping[int, tuple[str, ...]]) -> set[str]:
    return {address for addresses in nodes.values() for address in addresses}


class NatTable:
    """Keeps the node's nftables table in the kernel up to date.

    Use it only on the thread of `NetnsThread`. The table for IPv6 exists only while it has a
    subnet, or a port that is published for a single container (`HostPortMapping`).
    """

    def __init__(
        self,
        *,
        channel: NetlinkSocket,
        names: TableAndLinkNames,
        flows: ConntrackSweepQueue,
        sources: Sequence[IPv4Network] = (),
    ) -> None:
        self._sources = sources
        self._channel = channel
        self._flows = flows
        self._names = names
        self._groups = BackendGroups()
        self._chains: set[int] = set()
        self._subnets: tuple[Range, ...] = ()
        self._nodes: dict[int, tuple[str, ...]] = {}
        self._hosts: set[HostPortMapping] = set()
        self._vxlan = 0
        # the sets that the rules of `filter_rules.py` and `_leave` read
        self._sets = {
            "vnis": {encode_vni_key(MESH_VNI)},
            "inside": {_link_key("lo")},
            "callers": set(),
        }
        self._pool: Range | None = None
        self._narrow: Narrow = _EVERYWHERE
        # number of nftables changes by all programs, and by Shoal, at the last call of
        # `is_unmodified`
        self._left = (0, 0)
        self._is_collecting = False  # whether a block of `transaction` is running
        # whether the kernel supports conntrack zones; assumed until it refuses them
        self._has_zones = True

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Collect the changes in this `with` block, and replace the kernel's table at its end.

        Until then, the table of an earlier daemon stays in use, with its published ports. If the
        block raises an error, that table is not replaced.
        """
        preserve_unzoned_flows(self._channel, self._names.table, self._names.mesh)
        self._is_collecting = True
        try:
            yield
        finally:
            self._is_collecting = False
        self.load_ruleset()

    def load_ruleset(
        self,
        subnets: Sequence[Range] | None = None,
        hosts: Iterable[HostPortMapping] | None = None,
        vxlan: int | None = None,
        pool: Range | None = None,
    ) -> None:
        """Replace the whole content of the nftables table in the kernel.

        Inside a block of `transaction`, only store the arguments. If the table is not needed,
        remove it.

        An argument that is None keeps its last value. `hosts`: the ports that are published for a
        single container. `vxlan`: the UDP port of the overlays (0: none). `pool`: the address range
        of all nodes' subnets.
        """
        if subnets is not None:
            self._subnets = tuple(subnets)
        if hosts is not None:
            self._hosts = set(hosts)
        if vxlan is not None:
            self._vxlan = vxlan
        if pool is not None:
            self._pool = pool
        if self._is_collecting:
            return
        if not self._needed:
            self.destroy()
            return
        table = self._names.table
        edits = self._groups.initial_edits()
        wanted = nft_maps.backend_counts(edits)
        rest = [
            *nft_maps.add_backend_chains(table, self._names.layout, wanted),
            *nft_maps.edits_to_messages(table, edits),
            *self._add_hosts(self._hosts),
            *self._add_nodes(self._nodes, _all(self._nodes)),
            *(one for name, keys in self._sets.items() for one in self._add_keys(name, keys)),
        ]
        try:
            nft_reload.reload_table(self._channel, table, [*self._ruleset(), *rest])
        except NetlinkError as error:
            if error.errno != errno.EOPNOTSUPP or not self._has_zones:
                raise
            self._has_zones = False
            nft_reload.reload_table(self._channel, table, [*self._ruleset(), *rest])
            log.warning(
                "this kernel has no conntrack zones (CONFIG_NF_CONNTRACK_ZONES): a client with "
                "connections from one port to two nodes may get no answer from one of them"
            )
        self._chains = wanted
        ports = {nft_maps.decode_port_key(key) for key in self._groups.members}
        self._redirect_udp(ports | {(host.protocol, host.published) for host in self._hosts})

    def _ruleset(self) -> list[Message]:
        return ruleset(
            self._names,
            self._subnets,
            self._vxlan,
            self._narrow,
            pool=self._pool,
            zones=self._has_zones,
            sources=self._sources,
        )

    def dropped_packets(self) -> DroppedPackets:
        """Return what the table has dropped at the port of the overlays. Raises NetlinkError."""
        if not self._vxlan:
            return DroppedPackets()
        table = self._names.table
        senders = nft.parse_elements(self._channel.dump(nft.get_elements(table, "refused")))
        count = nft.read_packet_count(self._channel, table, "vxlan")
        return DroppedPackets(count, tuple(str(IPv4Address(key)) for key in sorted(senders)))

    def add_listen_addresses(self, ports: Narrow) -> None:
        """Make these published ports answer only at some addresses.

        Call this before `publish_ports`.

        Other ports keep their limits, or one that is about to be removed would answer everywhere.
        """
        self.set_listen_addresses({**self._narrow, **ports})

    def set_listen_addresses(self, ports: Narrow) -> None:
        """Like `add_listen_addresses`, but lift the limits of all other ports.

        Call this after `publish_ports`.
        """
        if ports != self._narrow:
            self._narrow = dict(ports)
            self.load_ruleset()

    @property
    def _needed(self) -> bool:
        return bool(self._hosts or self._subnets) or not self._names.layout.is_ipv6

    def publish_ports(
        self,
        gone: Iterable[tuple[str, int]],
        ports: dict[tuple[str, int], set[tuple[str, int]]],
    ) -> None:
        """Remove the published ports in `gone`, and set the backends of those in `ports`.

        Raises NetlinkError if another program changed the table; then call `load_ruleset`.
        """
        self._flows.flush_before_reuse(address for to in ports.values() for address, _ in to)
        edits: list[MapEdit] = []
        for protocol, port in gone:
            edits += self._groups.set_backends(nft_maps.encode_port_key(protocol, port), None)
        for (protocol, port), backends in ports.items():
            key = nft_maps.encode_port_key(protocol, port)
            edits += self._groups.set_backends(key, nft_maps.encode_backends(backends))
        if edits:
            self._carry_out(edits)
            self._redirect_udp({nft_maps.decode_port_key(edit.key) for edit in edits})
        if self._chains and not self._groups.members:
            self.load_ruleset()  # removes the chains that choose a backend: no port needs them

    def _carry_out(self, edits: Sequence[MapEdit]) -> None:
        table = self._names.table
        missing = nft_maps.backend_counts(edits) - self._chains
        extra = nft_maps.add_backend_chains(table, self._names.layout, missing)
        self._send([*extra, *nft_maps.edits_to_messages(table, edits)])
        self._chains |= missing

    def add_host_ports(self, ports: Iterable[HostPortMapping]) -> None:
        fresh = set(ports) - self._hosts
        self._hosts |= fresh
        try:
            self._send(self._add_hosts(fresh))
        except NetlinkError:  # another program removed the table, or it was not needed until now
            self.load_ruleset()
        else:
            self._redirect_udp({(host.protocol, host.published) for host in fresh})

    def remove_host_ports(self, address: str) -> None:
        """Remove the ports that lead to `address`."""
        gone = {port for port in self._hosts if port.address == address}
        self._hosts -= gone
        requests = []
        for name, elements in _host_elements(gone).items():
            requests += nft.delete_elements(self._names.table, name, (one.key for one in elements))
        if not self._needed:
            self.load_ruleset()
            return
        try:
            self._send(requests)
        except NetlinkError:
            self.load_ruleset()

    def _add_hosts(self, ports: Iterable[HostPortMapping]) -> list[Message]:
        requests = []
        for name, elements in _host_elements(ports).items():
            requests += nft.add_elements(self._names.table, name, elements)
        return requests

    def set_peer_nodes(self, nodes: Mapping[int, tuple[str, ...]]) -> None:
        """Set the other nodes of the cluster: index -> addresses.

        These nodes can send packets for published ports to tasks here. Two of them can have the
        same address for a while: a lost node and its replacement.
        """
        old, self._nodes = self._nodes, dict(nodes)
        table = self._names.table
        lost, new = _all(old) - _all(nodes), _all(nodes) - _all(old)
        requests = [
            *nft.delete_elements(table, "nodes", map(mesh_mac_bytes, old.keys() - nodes.keys())),
            *nft.delete_elements(table, "vteps", [address_key(text) for text in lost]),
            *self._add_nodes(nodes.keys() - old.keys(), new),
        ]
        self._send(requests)

    def set_extra_peer_addresses(self, callers: Iterable[tuple[str, IPv4Network]]) -> None:
        """Set the further addresses of other nodes, each with the subnet of its node.

        Unlike the addresses of `set_peer_nodes`, they are not admitted to the overlays.
        """
        self._fill("callers", {address_key(at) + subnet[0].packed for at, subnet in callers})

    def set_vni_filter(self, vni: int, exists: bool) -> None:
        """Begin or cease to drop the packets that strangers send to an overlay of this node."""
        key, others = {encode_vni_key(vni)}, self._sets["vnis"]
        self._fill("vnis", others | key if exists else others - key, again=key if exists else ())

    def set_bridges(self, links: Iterable[str]) -> None:
        """Set the bridges of users, whose containers reach the node at all of its addresses."""
        self._fill("inside", set(map(_link_key, ("lo", *links))))

    def _fill(self, name: str, keys: set[bytes], again: Iterable[bytes] = ()) -> None:
        """Replace the elements of a set. `again` are sent even if the kernel should have them."""
        old, self._sets[name] = self._sets[name], keys
        gone = nft.delete_elements(self._names.table, name, old - keys)
        if self._needed:
            try:
                self._send([*gone, *self._add_keys(name, {*again, *keys - old})])
            except NetlinkError:  # another program removed the table
                self.load_ruleset()

    def _add_keys(self, name: str, keys: Iterable[bytes]) -> list[Message]:
        return nft.add_elements(self._names.table, name, [nft.Element(key, None) for key in keys])

    def _send(self, requests: Sequence[Message]) -> None:
        if not self._is_collecting:
            nft.send_transaction(self._channel, requests)

    def _add_nodes(self, indexes: Iterable[int], addresses: Iterable[str]) -> list[Message]:
        by_mac = [
            nft.Element(mesh_mac_bytes(index), struct.pack("=I", ingress_fwmark(index)))
            for index in indexes
        ]
        by_address = [nft.Element(address_key(text), bytes(4)) for text in addresses]
        table = self._names.table
        return [
            *nft.add_elements(table, "nodes", by_mac),
            *nft.add_elements(table, "vteps", by_address),
        ]

    def actual_state(self) -> set[KernelFact]:
        """Return the kernel's nftables table, for comparison with `desired_state`.

        The result is empty if the table does not exist.
        """
        found = nft_maps.read_table_state(self._channel, self._names.table)
        if found:
            for name in ("nodes", "vteps", "hp", "hpa", *self._sets):
                dump = self._channel.dump(nft.get_elements(self._names.table, name))
                found |= {(name, *item) for item in nft.parse_elements(dump).items()}
        return found

    def desired_state(
        self,
        ports: Mapping[tuple[str, int], Collection[tuple[str, int]]],
        nodes: Mapping[int, tuple[str, ...]],
        hosts: Iterable[HostPortMapping],
    ) -> set[KernelFact]:
        """Return the content that the nftables table should have with these ports and nodes."""
        if not self._needed:
            return set()
        groups = {
            nft_maps.encode_port_key(*port): [nft_maps.encode_backend(*item) for item in backends]
            for port, backends in ports.items()
        }
        rules = nft_maps.count_rules(self._ruleset()) + len(self._chains)
        found = drift.desired_balancer_state(groups) | {("rules", rules)}
        found |= {(name, key, b"") for name, keys in self._sets.items() for key in keys}
        for host in hosts:
            name, key = _host_key(host)
            found.add((name, key, nft_maps.encode_backend(host.address, host.target)))
        for index in nodes:
            found.add(("nodes", mesh_mac_bytes(index), struct.pack("=I", ingress_fwmark(index))))
        return found | {("vteps", address_key(address), bytes(4)) for address in _all(nodes)}

    @property
    def published_ports(self) -> set[tuple[str, int]]:
        """Return the (protocol, port) of all services' published ports in the nftables table."""
        return {nft_maps.decode_port_key(key) for key in self._groups.members}

    @property
    def is_unmodified(self) -> bool:
        """Whether no other program has changed nftables on this machine since the last call.

        Each call stores the present number of changes, with which the next call compares.
        """
        now = nft.ruleset_generation(self._channel)
        left, self._left = self._left, (now, self._channel.transactions)
        return now - left[0] == self._channel.transactions - left[1]

    def _redirect_udp(self, ports: Iterable[tuple[str, int]]) -> None:
        """Make UDP clients use the present backends of these ports.

        The backend is chosen at the first packet from a client's source port. conntrack forgets
        this choice only after a time without packets, so wrong choices have to be deleted.
        """
        if self._is_collecting:  # `load_ruleset` redirects UDP packets at the end of the block
            return
        backends: dict[int, set[tuple[bytes, int]]] = {}
        for port in [port for protocol, port in ports if protocol == "udp"]:
            group = self._groups.members.get(nft_maps.encode_port_key("udp", port), ())
            backends[port] = {nft_maps.decode_backend(backend) for backend in group}
        for host in self._hosts:
            if host.protocol == "udp" and host.published in backends:
                backends[host.published].add((address_key(host.address), host.target))
        family = AF_INET6 if self._names.layout.is_ipv6 else AF_INET
        self._flows.add(
            StaleConnections(ports={(family, port): to for port, to in backends.items()})
        )

    def clear_cluster_state(self) -> None:
        """Remove the published ports of all services, and forget the other nodes."""
        self._groups = BackendGroups()
        self._nodes = {}
        self._sets["callers"] = set()
        self._pool = None
        self.load_ruleset(vxlan=0)

    def destroy(self) -> None:
        nft.delete_table_if_exists(self._channel, self._names.table)
        remove_unzoned_table(self._channel, self._names.table)
