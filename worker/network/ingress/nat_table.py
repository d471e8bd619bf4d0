"""Writes the node's own nftables table: published ports, and containers' access to other networks.

All nodes answer requests to the cluster's published ports, except ports that are in use there. The
node that a client has connected to is the entry node. It sends each new connection to any active
task of the service. For clients outside the cluster, it changes only the destination (DNAT), so the
task sees the client's address.

Packets to a task on another node go through a VXLAN (`overlay/published_ports_vxlan.py`). From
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
from socket import AF_INET, AF_INET6
from typing import NamedTuple

from common.model.cluster import NODE_PREFIX
from worker.network import drift
from worker.network.drift import KernelFact
from worker.network.ingress import guards
from worker.network.ingress.entry_zones import forget_unzoned, keep_unzoned, zone_rules
from worker.network.ingress.guards import MESH_VNI, Names, vni_key
from worker.network.loadbalancer import nft_maps
from worker.network.loadbalancer.nft_maps import (
    Edit,
    Groups,
    address_key,
    registers,
)
from worker.network.netlink import expr, nft, nft_reload
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import Channel, NetlinkError
from worker.network.stale_flows import Stale, StaleFlows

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


class HostTarget(NamedTuple):
    """A port of this node that is published for a single container, and leads to its sandbox.

    `host` "" or "::" means all IPv4 or all IPv6 addresses of the node. `address` is the sandbox's
    address of the same IP version.
    """

    host: str
    protocol: str
    published: int
    address: str
    target: int


class Refused(NamedTuple):
    """Overlay packets that were dropped, because their source is no node."""

    packets: int = 0  # since the table was last replaced
    senders: tuple[str, ...] = ()  # some source addresses of the last half minute


def mark(index: int) -> int:
    """Return the packet mark for connections that entered the cluster at node `index`."""
    return _MARK_BASE + index


def mesh_mac(index: int) -> str:
    """Return the MAC address of node `index` in the VXLAN for published ports.

    Raises OverflowError if `index` is 2**32 or more.
    """
    return "02:ee:" + index.to_bytes(4, "big").hex(":")


def mesh_index(mac: str) -> int:
    """Return the index of the node that has this MAC address in the VXLAN for published ports."""
    return int.from_bytes(bytes.fromhex(mac.replace(":", ""))[2:], "big")


def ruleset(
    names: Names,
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
    the kernel supports conntrack zones. `sources`: see `guards.overlay_port`.
    """
    table, shape = names.table, names.shape
    address = shape.backend[0]
    entering = _enter(names, narrow)
    # A neighbour can send packets for loopback addresses. The kernel drops them when it routes
    # them, but not if they were redirected before. The machine's own are redirected in `out`.
    arriving = [[*expr.to_subnet(_LOOPBACK[shape.ipv6]), expr.verdict(nft.ACCEPT)], *entering]
    return [
        *nft_maps.maps(table, shape),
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
        *guards.keep_out(names, subnets, pool),
        *guards.hide_gateways(names, subnets, pool),
        *guards.wrong_addresses(names, subnets),
        *(guards.overlay_port(names, vxlan, sources) if vxlan else ()),
        *_steer(names),
        *nft_maps.redirecting_chains(table, "pre", nft.PREROUTING, _REDIRECTING, arriving),
        *nft_maps.redirecting_chains(table, "out", nft.OUTPUT, _REDIRECTING, entering),
        nft.add_base_chain(table, "inp", "filter", nft.INPUT, nft.FILTER),
        *(
            nft.add_rule(table, "inp", *expr.incoming(link), expr.verdict(nft.DROP))
            for link in names.closed
        ),
        nft.add_rule(table, "inp", *nft_maps.reject(shape, expr.local())),
        *_leave(names, subnets),
    ]


def _steer(names: Names) -> list[Message]:
    """Return rules that mark connections from other nodes, and the replies to them.

    The mark selects the route back to the entry node. All packets of the machine pass these rules.
    So each rule begins with a condition that is false for most packets.
    """
    table = names.table
    return [
        nft.add_base_chain(table, "steer", "filter", nft.PREROUTING, nft.MANGLE),
        nft.add_rule(
            table, "steer", *expr.ct_bit(expr.CT_STATE, expr.NO_CONNECTION), expr.goto("first")
        ),
        nft.add_rule(
            table,
            "first",
            *expr.incoming(names.mesh),
            expr.ether_source(0),
            expr.lookup("nodes", 0, 0),
            expr.set_ct_mark(0),
        ),
        nft.add_rule(
            table,
            "steer",
            expr.ct(expr.CT_MARK, 0),
            expr.compare(0, bytes(4), unequal=True),
            expr.ct(expr.CT_DIRECTION, 0),
            expr.compare(0, _REPLY),
            *expr.incoming(names.bridge),
            expr.ct(expr.CT_MARK, 0),
            expr.set_mark(0),
        ),
    ]


def _pass_by(names: Names, narrow: Narrow) -> list[list[bytes]]:
    """Return rules for published ports that answer only at some of the node's addresses.

    These rules exclude packets to the node's other addresses from the redirection.
    """
    version = 6 if names.shape.ipv6 else 4
    found = []
    for port, texts in sorted(narrow.items()):
        ranges = [one for one in map(ip_network, texts) if one.version == version]
        elsewhere = [part for one in ranges for part in expr.to_subnet(one, unequal=True)]
        found.append([*expr.to_port(*port), *elsewhere, expr.verdict(nft.ACCEPT)])
    return found


def _enter(names: Names, narrow: Narrow) -> list[list[bytes]]:
    """Return rules that redirect requests to published ports.

    Ports that are published for a single container come first, then ports of services.
    """
    shape = names.shape
    destination = expr.ip6_destination(0) if shape.ipv6 else expr.ip_destination(0)
    after = registers(shape.backend[:1])
    by_address = [destination, expr.protocol(after), expr.port(after + 1)]
    refuse = [destination, expr.compare(0, IPv6Address(1).packed), expr.verdict(nft.ACCEPT)]
    return [
        *([] if names.loopback else [refuse]),
        [*by_address, expr.lookup("hpa", 0, 0), shape.target],
        [*expr.local(), shape.load, expr.lookup("hp", 0, 0), shape.target],
        *_pass_by(names, narrow),
        [*expr.local(), *nft_maps.choose(shape)],
    ]


def _leave(names: Names, subnets: Sequence[Range]) -> list[Message]:
    """Return rules that replace the source address of packets by the node's own address.

    Without this, there would be no replies to redirected packets from loopback addresses, from one
    sandbox to another, and from the machine itself.

    Redirected packets from another node's own processes also get the node's address. The task may
    run on that other node, which drops packets that arrive with its own address as source. If
    they come from a further address of that node, they keep it unless the task does run there.

    The last rules are for packets from containers to other networks.
    """
    table, bridge = names.table, names.bridge
    translated = expr.ct_bit(expr.CT_STATUS, expr.STATUS_DNAT)
    loopback = expr.from_subnet(_LOOPBACK[names.shape.ipv6])
    masquerade = expr.masquerade()
    to_bridge = expr.outgoing(bridge)
    found = [
        nft.add_base_chain(table, "post", "nat", nft.POSTROUTING, nft.SRCNAT),
        nft.add_rule(table, "post", *translated, *loopback, masquerade),
        nft.add_rule(table, "post", *translated, *expr.incoming(bridge), *to_bridge, masquerade),
        nft.add_rule(table, "post", *translated, *expr.local(source=True), *to_bridge, masquerade),
    ]
    found.append(
        nft.add_rule(
            table,
            "post",
            *translated,
            *expr.outgoing(names.mesh),
            expr.ip6_source(0) if names.shape.ipv6 else expr.ip_source(0),
            expr.lookup("vteps", 0, 0),
            masquerade,
        )
    )
    if not names.shape.ipv6:
        node_bits = IPv4Network((0, NODE_PREFIX)).netmask.packed
        pair = expr.ip_source(0), expr.ip_destination(1), expr.mask(1, node_bits)
        to_caller = *expr.outgoing(names.mesh), *pair, expr.lookup_set("callers", 0)
        found.append(nft.add_rule(table, "post", *translated, *to_caller, masquerade))
    for subnet in subnets:
        elsewhere = [
            *expr.outgoing(bridge, unequal=True),
            *expr.outgoing(names.mesh, unequal=True),
        ]
        inside = expr.from_subnet(subnet)
        found.append(nft.add_rule(table, "post", *inside, *elsewhere, masquerade))
    return found


def mac_key(index: int) -> bytes:
    return bytes.fromhex(mesh_mac(index).replace(":", ""))


def _link_key(name: str) -> bytes:
    return name.encode().ljust(16, b"\0")


def _host_key(port: HostTarget) -> tuple[str, bytes]:
    key = nft_maps.port_key(port.protocol, port.published)
    return ("hp", key) if port.host in ("", "::") else ("hpa", address_key(port.host) + key)


def _host_elements(ports: Iterable[HostTarget]) -> dict[str, list[nft.Element]]:
    """Return the elements by map. With a message for each, errors could overflow the socket."""
    found: dict[str, list[nft.Element]] = {"hp": [], "hpa": []}
    for port in ports:
        name, key = _host_key(port)
        found[name].append(nft.Element(key, nft_maps.port_backend(port.address, port.target)))
    return found


def _all(nodes: Mapping[int, tuple[str, ...]]) -> set[str]:
    return {address for addresses in nodes.values() for address in addresses}


class NatTable:
    """Keeps the node's nftables table in the kernel up to date.

    Use it only on the thread of `NamespaceHelper`. The table for IPv6 exists only while it has a
    subnet, or a port that is published for a single container (`HostTarget`).
    """

    def __init__(
        self,
        *,
        channel: Channel,
        names: Names,
        flows: StaleFlows,
        sources: Sequence[IPv4Network] = (),
    ) -> None:
        self._sources = sources
        self._channel = channel
        self._flows = flows
        self._names = names
        self._groups = Groups()
        self._chains: set[int] = set()
        self._subnets: tuple[Range, ...] = ()
        self._nodes: dict[int, tuple[str, ...]] = {}
        self._hosts: set[HostTarget] = set()
        self._vxlan = 0
        # the sets that the rules of `guards.py` and `_leave` read
        self._sets = {"vnis": {vni_key(MESH_VNI)}, "inside": {_link_key("lo")}, "callers": set()}
        self._pool: Range | None = None
        self._narrow: Narrow = _EVERYWHERE
        # number of nftables changes by all programs, and by Shoal, at the last call of `is_as_left`
        self._left = (0, 0)
        self._is_collecting = False  # whether a block of `in_one_step` is running
        # whether the kernel supports conntrack zones; assumed until it refuses them
        self._has_zones = True

    @contextmanager
    def in_one_step(self) -> Iterator[None]:
        """Collect the changes in this `with` block, and replace the kernel's table at its end.

        Until then, the table of an earlier daemon stays in use, with its published ports. If the
        block raises an error, that table is not replaced.
        """
        keep_unzoned(self._channel, self._names.table, self._names.mesh)
        self._is_collecting = True
        try:
            yield
        finally:
            self._is_collecting = False
        self.load()

    def load(
        self,
        subnets: Sequence[Range] | None = None,
        hosts: Iterable[HostTarget] | None = None,
        vxlan: int | None = None,
        pool: Range | None = None,
    ) -> None:
        """Replace the whole content of the nftables table in the kernel.

        Inside a block of `in_one_step`, only store the arguments. If the table is not needed,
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
        edits = self._groups.everything()
        wanted = nft_maps.counts(edits)
        rest = [
            *nft_maps.chains(table, self._names.shape, wanted),
            *nft_maps.messages(table, edits),
            *self._add_hosts(self._hosts),
            *self._add_nodes(self._nodes, _all(self._nodes)),
            *(one for name, keys in self._sets.items() for one in self._add_keys(name, keys)),
        ]
        try:
            nft_reload.load(self._channel, table, [*self._ruleset(), *rest])
        except NetlinkError as error:
            if error.errno != errno.EOPNOTSUPP or not self._has_zones:
                raise
            self._has_zones = False
            nft_reload.load(self._channel, table, [*self._ruleset(), *rest])
            log.warning(
                "this kernel has no conntrack zones (CONFIG_NF_CONNTRACK_ZONES): a client with "
                "connections from one port to two nodes may get no answer from one of them"
            )
        self._chains = wanted
        ports = {nft_maps.port_of(key) for key in self._groups.members}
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

    def refused(self) -> Refused:
        """Return what the table has dropped at the port of the overlays. Raises NetlinkError."""
        if not self._vxlan:
            return Refused()
        table = self._names.table
        senders = nft.parse_elements(self._channel.dump(nft.get_elements(table, "refused")))
        count = nft.counted(self._channel, table, "vxlan")
        return Refused(count, tuple(str(IPv4Address(key)) for key in sorted(senders)))

    def narrow(self, ports: Narrow) -> None:
        """Make these published ports answer only at some addresses. Call this before `publish`.

        Other ports keep their limits, or one that is about to be removed would answer everywhere.
        """
        self.narrow_only({**self._narrow, **ports})

    def narrow_only(self, ports: Narrow) -> None:
        """Like `narrow`, but lift the limits of all other ports. Call this after `publish`."""
        if ports != self._narrow:
            self._narrow = dict(ports)
            self.load()

    @property
    def _needed(self) -> bool:
        return bool(self._hosts or self._subnets) or not self._names.shape.ipv6

    def publish(
        self,
        gone: Iterable[tuple[str, int]],
        ports: dict[tuple[str, int], set[tuple[str, int]]],
    ) -> None:
        """Remove the published ports in `gone`, and set the backends of those in `ports`.

        Raises NetlinkError if another program changed the table; then call `load`.
        """
        self._flows.before_reuse(address for to in ports.values() for address, _ in to)
        edits: list[Edit] = []
        for protocol, port in gone:
            edits += self._groups.put(nft_maps.port_key(protocol, port), None)
        for (protocol, port), backends in ports.items():
            key = nft_maps.port_key(protocol, port)
            edits += self._groups.put(key, nft_maps.port_backends(backends))
        if edits:
            self._carry_out(edits)
            self._redirect_udp({nft_maps.port_of(edit.key) for edit in edits})
        if self._chains and not self._groups.members:
            self.load()  # removes the chains that choose a backend, because no port needs them

    def _carry_out(self, edits: Sequence[Edit]) -> None:
        table = self._names.table
        missing = nft_maps.counts(edits) - self._chains
        extra = nft_maps.chains(table, self._names.shape, missing)
        self._send([*extra, *nft_maps.messages(table, edits)])
        self._chains |= missing

    def open_hosts(self, ports: Iterable[HostTarget]) -> None:
        fresh = set(ports) - self._hosts
        self._hosts |= fresh
        try:
            self._send(self._add_hosts(fresh))
        except NetlinkError:  # another program removed the table, or it was not needed until now
            self.load()
        else:
            self._redirect_udp({(host.protocol, host.published) for host in fresh})

    def close_hosts(self, address: str) -> None:
        """Remove the ports that lead to `address`."""
        gone = {port for port in self._hosts if port.address == address}
        self._hosts -= gone
        requests = []
        for name, elements in _host_elements(gone).items():
            requests += nft.delete_elements(self._names.table, name, (one.key for one in elements))
        if not self._needed:
            self.load()
            return
        try:
            self._send(requests)
        except NetlinkError:
            self.load()

    def _add_hosts(self, ports: Iterable[HostTarget]) -> list[Message]:
        requests = []
        for name, elements in _host_elements(ports).items():
            requests += nft.add_elements(self._names.table, name, elements)
        return requests

    def set_nodes(self, nodes: Mapping[int, tuple[str, ...]]) -> None:
        """Set the other nodes of the cluster: index -> addresses.

        These nodes can send packets for published ports to tasks here. Two of them can have the
        same address for a while: a lost node and its replacement.
        """
        old, self._nodes = self._nodes, dict(nodes)
        table = self._names.table
        lost, new = _all(old) - _all(nodes), _all(nodes) - _all(old)
        requests = [
            *nft.delete_elements(table, "nodes", map(mac_key, old.keys() - nodes.keys())),
            *nft.delete_elements(table, "vteps", [address_key(text) for text in lost]),
            *self._add_nodes(nodes.keys() - old.keys(), new),
        ]
        self._send(requests)

    def set_callers(self, callers: Iterable[tuple[str, IPv4Network]]) -> None:
        """Set the further addresses of other nodes, each with the subnet of its node.

        Unlike the addresses of `set_nodes`, they are not admitted to the overlays.
        """
        self._fill("callers", {address_key(at) + subnet[0].packed for at, subnet in callers})

    def guard_overlay(self, vni: int, exists: bool) -> None:
        """Begin or cease to drop the packets that strangers send to an overlay of this node."""
        key, others = {vni_key(vni)}, self._sets["vnis"]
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
                self.load()

    def _add_keys(self, name: str, keys: Iterable[bytes]) -> list[Message]:
        return nft.add_elements(self._names.table, name, [nft.Element(key, None) for key in keys])

    def _send(self, requests: Sequence[Message]) -> None:
        if not self._is_collecting:
            nft.transaction(self._channel, requests)

    def _add_nodes(self, indexes: Iterable[int], addresses: Iterable[str]) -> list[Message]:
        by_mac = [nft.Element(mac_key(index), struct.pack("=I", mark(index))) for index in indexes]
        by_address = [nft.Element(address_key(text), bytes(4)) for text in addresses]
        table = self._names.table
        return [
            *nft.add_elements(table, "nodes", by_mac),
            *nft.add_elements(table, "vteps", by_address),
        ]

    def facts(self) -> set[KernelFact]:
        """Return the content of the nftables table in the kernel, for comparison with `wanted`.

        The result is empty if the table does not exist.
        """
        found = nft_maps.facts(self._channel, self._names.table)
        if found:
            for name in ("nodes", "vteps", "hp", "hpa", *self._sets):
                dump = self._channel.dump(nft.get_elements(self._names.table, name))
                found |= {(name, *item) for item in nft.parse_elements(dump).items()}
        return found

    def wanted(
        self,
        ports: Mapping[tuple[str, int], Collection[tuple[str, int]]],
        nodes: Mapping[int, tuple[str, ...]],
        hosts: Iterable[HostTarget],
    ) -> set[KernelFact]:
        """Return the content that the nftables table should have with these ports and nodes."""
        if not self._needed:
            return set()
        groups = {
            nft_maps.port_key(*port): [nft_maps.port_backend(*item) for item in backends]
            for port, backends in ports.items()
        }
        rules = nft_maps.rules(self._ruleset()) + len(self._chains)
        found = drift.groups(groups) | {("rules", rules)}
        found |= {(name, key, b"") for name, keys in self._sets.items() for key in keys}
        for host in hosts:
            name, key = _host_key(host)
            found.add((name, key, nft_maps.port_backend(host.address, host.target)))
        for index in nodes:
            found.add(("nodes", mac_key(index), struct.pack("=I", mark(index))))
        return found | {("vteps", address_key(address), bytes(4)) for address in _all(nodes)}

    @property
    def published(self) -> set[tuple[str, int]]:
        """Return the (protocol, port) of all services' published ports in the nftables table."""
        return {nft_maps.port_of(key) for key in self._groups.members}

    @property
    def is_as_left(self) -> bool:
        """Whether no other program has changed nftables on this machine since the last call.

        Each call stores the present number of changes, with which the next call compares.
        """
        now = nft.generation(self._channel)
        left, self._left = self._left, (now, self._channel.transactions)
        return now - left[0] == self._channel.transactions - left[1]

    def _redirect_udp(self, ports: Iterable[tuple[str, int]]) -> None:
        """Make UDP clients use the present backends of these ports.

        The backend is chosen at the first packet from a client's source port. conntrack forgets
        this choice only after a time without packets, so wrong choices have to be deleted.
        """
        if self._is_collecting:  # `load` redirects UDP packets at the end of the block
            return
        backends: dict[int, set[tuple[bytes, int]]] = {}
        for port in [port for protocol, port in ports if protocol == "udp"]:
            group = self._groups.members.get(nft_maps.port_key("udp", port), ())
            backends[port] = {nft_maps.split_backend(backend) for backend in group}
        for host in self._hosts:
            if host.protocol == "udp" and host.published in backends:
                backends[host.published].add((address_key(host.address), host.target))
        family = AF_INET6 if self._names.shape.ipv6 else AF_INET
        self._flows.add(Stale(ports={(family, port): to for port, to in backends.items()}))

    def clear(self) -> None:
        """Remove the published ports of all services, and forget the other nodes."""
        self._groups = Groups()
        self._nodes = {}
        self._sets["callers"] = set()
        self._pool = None
        self.load(vxlan=0)

    def destroy(self) -> None:
        nft.remove_table(self._channel, self._names.table)
        forget_unzoned(self._channel, self._names.table)
