"""Creates and changes the network namespace of one container, with its links and nftables tables.

The daemon creates the namespace before the container's processes start, and mounts it at a path, so
that it outlives the daemon.
"""

import errno
import os
import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_network,
)
from pathlib import Path
from typing import NamedTuple, Self

import msgspec
from msgspec.structs import replace

from common.errors import Invalid, Unavailable
from common.host.user_namespace import in_user_namespace, mapped_ids
from worker.network import drift, netns
from worker.network.conntrack_cleanup import PreexistingFlows, StaleConnections
from worker.network.drift import KernelFact
from worker.network.ipam import Address, Range
from worker.network.loadbalancer import nft_maps
from worker.network.loadbalancer.nft_maps import BY_ADDRESS, BY_ADDRESS6, BackendGroups, TableLayout
from worker.network.model import Sandbox, SandboxSpec
from worker.network.netlink import conntrack, nft, nft_reload, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, NETFILTER, ROUTE, NetlinkSocket
from worker.network.netns import NetnsThread
from worker.network.sandbox.nft_rules import (
    BALANCED,
    CALLED,
    DNS_PORT,
    RESOLVER,
    TABLE,
    TABLE6,
    BalancerUpdate,
    balancer_updates,
    dns_redirect_rules,
    load_balancing_rules,
    table_name,
    update_rejected_addresses,
)
from worker.network.sandbox.reply_routing import ReturnPath, return_paths

_FIRST_INDEX = 10  # first interface number in a sandbox, except for links that use `rtnl.AWAY`
_ANYWHERE = IPv4Network("0.0.0.0/0")
_ANYWHERE6 = IPv6Network("::/0")
_LAST_GROUP = max((ids[-1] for ids in mapped_ids("gid")), default=0)
_SYSCTLS = {
    "net.ipv6.conf.default.disable_ipv6": "1",
    # The kernel refuses a range that ends with a group which the user namespace lacks.
    "net.ipv4.ping_group_range": f"0 {min(_LAST_GROUP, 2**31 - 1)}",
    "net.ipv4.ip_unprivileged_port_start": "0",
    # Seconds after which conntrack forgets an idle TCP connection: about 25 days instead of 5. Some
    # kernels allow no more (2³¹ ms). Shoal itself removes the entries of removed tasks.
    "net.netfilter.nf_conntrack_tcp_timeout_established": "2147483",
    # Otherwise, conntrack marks a TCP segment outside the window as invalid, and NAT skips it. The
    # client then sees the task's address instead of the virtual IP, and resets the connection.
    "net.netfilter.nf_conntrack_tcp_be_liberal": "1",
}


_SYSCTLS6 = {  # for links with IPv6, in this order; IPv6 is off on other links
    # no duplicate address detection, because Shoal assigns each address only once
    "accept_dad": "0",
    "accept_ra": "0",
    "disable_ipv6": "0",
}


class Endpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The connection of a sandbox to one network.

    Usually, this is a veth pair. Its inner end is in the sandbox, and its outer end, called `near`,
    is on a bridge. If `near` is empty, this is a macvlan or ipvlan link.

    There is one exception: on the node's own bridge, `near` is always set, but if possible, the
    endpoint is a macvlan link.
    """

    name: str  # name in the sandbox: eth0, eth1 …
    near: str
    mac: str
    address: str  # IPv4 address with prefix length, such as 10.0.1.5/24; "" if there is none
    network_id: str = ""  # "" for the node's own bridge
    gateway: str = ""  # set if the IPv4 default route uses this endpoint
    # True for a user's network that this node created; False for overlays and the node's own bridge
    local: bool = False
    sysctls: dict[str, str] = {}  # sysctls for this link
    link_local: tuple[str, ...] = ()  # more addresses of this link, with prefix length
    address6: str = ""  # IPv6 address with prefix length
    gateway6: str = ""
    routes: tuple[str, ...] = ()  # more subnets of the same network
    # whether the link's interface number must differ from those of all links of the machine
    away: bool = False

    @property
    def ifindex(self) -> int:
        """Return the interface number of the link in the sandbox."""
        first = _FIRST_INDEX if self.near and not self.away else rtnl.AWAY
        return first + int(self.name.removeprefix("eth"))

    @property
    def default_routes(self) -> list[tuple[str, str]]:
        """Return (own address, gateway) for each default route that uses this endpoint."""
        pairs = ((self.address, self.gateway), (self.address6, self.gateway6))
        return [(cidr.partition("/")[0], gateway) for cidr, gateway in pairs if gateway]

    @property
    def overlay_subnets(self) -> list[Range]:
        """Return the subnets of the endpoint's network; none if that is not an overlay."""
        if not self.network_id or self.local:
            return []
        texts = filter(None, (self.address, self.address6, *self.routes))
        return [ip_network(text, strict=False) for text in texts]


class SandboxRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is needed to restore a sandbox after a restart of the daemon."""

    spec: SandboxSpec
    sandbox: Sandbox
    legs: tuple[Endpoint, ...] = ()  # the endpoints; this name is in stored records
    # True while endpoints are being replaced. If it is still True after a crash, the links may not
    # match `legs`.
    changing: bool = False
    # names of the links that are being created while `changing` is True. After a crash, a link with
    # such a name may be incomplete, or may still belong to another network.
    unfinished: tuple[str, ...] = ()
    # whether other containers may use this sandbox, perhaps for longer than its own container
    shared: bool = False

    def with_netns(self, namespace: Path) -> "SandboxRecord":
        """Return a copy of the record with the path of its network namespace."""
        return replace(self, sandbox=replace(self.sandbox, netns=str(namespace)))

    @property
    def table_layouts(self) -> tuple[TableLayout, ...]:
        """Return the table layouts for load balancing: one for each IP version used on overlays."""
        overlays = [
            endpoint for endpoint in self.legs if endpoint.network_id and not endpoint.local
        ]
        if any(endpoint.address6 for endpoint in overlays):
            return (BY_ADDRESS, BY_ADDRESS6)
        return (BY_ADDRESS,) if overlays else ()

    @property
    def node_bridge_endpoint(self) -> Endpoint | None:
        """Return the endpoint on the node's own bridge, if the sandbox has one."""
        return next((endpoint for endpoint in self.legs if not endpoint.network_id), None)

    def endpoints_on(self, network_id: str) -> list[Endpoint]:
        """Return the sandbox's endpoints on one network."""
        return [endpoint for endpoint in self.legs if endpoint.network_id == network_id]


class EndpointLinkSpec(NamedTuple):
    """An endpoint, and where to create its outer end.

    `namespace`: descriptor of the namespace for the outer end. -1 means that the link exists
    already and has no outer end. `mtu`: for both ends, in bytes.
    """

    endpoint: Endpoint
    namespace: int
    mtu: int


def link_setup_messages(links: Sequence[EndpointLinkSpec]) -> list[Message]:
    """Return netlink messages to create a sandbox's links, with their IPv4 addresses and routes."""
    found = [rtnl.set_link_up(1)]
    for endpoint, namespace, mtu in links:
        if namespace >= 0:
            found.append(
                rtnl.add_veth(
                    endpoint.name,
                    endpoint.ifindex,
                    endpoint.near,
                    mac=endpoint.mac,
                    mtu=mtu,
                    namespace=namespace,
                )
            )
        addresses = map(IPv4Interface, filter(None, (endpoint.address, *endpoint.link_local)))
        found += (rtnl.add_address(endpoint.ifindex, address) for address in addresses)
        if endpoint.gateway:
            found.append(
                rtnl.route_message(_ANYWHERE, endpoint.ifindex, IPv4Address(endpoint.gateway))
            )
        found += _subnet_routes(endpoint, ipv6=False)
    return found


def ipv6_setup_messages(endpoints: Sequence[Endpoint]) -> list[Message]:
    """Return the netlink messages that set the IPv6 addresses and routes of endpoints."""
    found = []
    for endpoint in endpoints:
        found.append(rtnl.add_address(endpoint.ifindex, IPv6Interface(endpoint.address6)))
        if endpoint.gateway6:
            found.append(
                rtnl.route_message(_ANYWHERE6, endpoint.ifindex, IPv6Address(endpoint.gateway6))
            )
        found += _subnet_routes(endpoint, ipv6=True)
    return found


def _subnet_routes(endpoint: Endpoint, *, ipv6: bool) -> list[Message]:
    return [
        rtnl.route_message(ip_network(subnet), endpoint.ifindex)
        for subnet in endpoint.routes
        if (":" in subnet) is ipv6
    ]


class EmptyNamespace(NamedTuple):
    """A new network namespace with only loopback, mounted at `path`. No sandbox uses it yet."""

    path: Path
    descriptor: int
    route: NetlinkSocket
    filter: NetlinkSocket

    @classmethod
    def create(cls, helper: NetnsThread, path: Path, sysctls: dict[str, str]) -> "EmptyNamespace":
        """Create a namespace.

        Raises OSError, or Invalid if the kernel refuses one of `sysctls`.
        """
        descriptor, channels = helper.create(lambda: _prepare(sysctls))
        empty = cls(path, descriptor, *channels)
        try:
            netns.persist(descriptor, path)
        except BaseException:
            empty.remove()
            raise
        return empty

    def remove(self) -> None:
        netns.unmount(self.path)
        self.route.close()
        self.filter.close()
        os.close(self.descriptor)


class SandboxNamespace:
    """The network namespace of one sandbox.

    Use it only on the thread of `NetnsThread`, except the DNS sockets `udp` and `tcp`, which
    the event loop uses.

    `layouts` has a table layout for each IP version that the sandbox uses on overlays. If the
    sandbox is on an overlay, the netlink connection to nftables stays open, because backends change
    often. Other netlink connections are opened only when needed, because each one takes 3 KB in the
    kernel.
    """

    def __init__(
        self,
        helper: NetnsThread,
        path: Path,
        descriptor: int,
        *,
        layouts: tuple[TableLayout, ...],
    ) -> None:
        self._helper = helper
        self._path = path
        self._descriptor = descriptor
        self._layouts = layouts
        self._kept = {NETFILTER} if layouts else set()
        self._open: dict[int, NetlinkSocket] = {}
        self._chains: dict[TableLayout, set[int]] = {}
        self._new = False  # whether nftables has no tables in this namespace yet
        # addresses of removed tasks, to which connections are refused
        self.refused: set[str] = set()
        self._subnets: tuple[Range, ...] = ()  # of the overlays, at the last `load_rules`
        self._ways_back: list[ReturnPath] = []  # at the last `load_rules`
        self.earlier = PreexistingFlows()
        # The rule count of each nftables table of `isolation_rules.py`; None if unknown
        self.isolating_rules: dict[str, int | None] = {}
        self.is_adopted = True  # whether an earlier daemon has created the namespace
        self.udp: socket.socket | None = None
        self.tcp: socket.socket | None = None

    @classmethod
    def from_empty(
        cls, helper: NetnsThread, empty: EmptyNamespace, *, layouts: tuple[TableLayout, ...]
    ) -> Self:
        """Return the sandbox's namespace, made from the empty one."""
        namespace = cls(helper, empty.path, empty.descriptor, layouts=layouts)
        namespace._open = {ROUTE: empty.route, NETFILTER: empty.filter}
        namespace._new, namespace.is_adopted = True, False
        return namespace

    @classmethod
    def adopt(
        cls, helper: NetnsThread, path: Path, *, layouts: tuple[TableLayout, ...]
    ) -> Self | None:
        """Return the namespace that an earlier daemon mounted at `path`; None if it is gone."""
        descriptor = netns.open_persisted(path)
        return None if descriptor is None else cls(helper, path, descriptor, layouts=layouts)

    @contextmanager
    def borrow_netlink(self, family: int) -> Iterator[NetlinkSocket]:
        """Lend a netlink connection in the sandbox to a `with` block."""
        if family not in self._open:
            self._open[family] = self.open_netlink(family)
        try:
            yield self._open[family]
        finally:
            if family not in self._kept:
                self._open.pop(family).close()

    def enter(self) -> AbstractContextManager[None]:
        """Run a `with` block in the sandbox's namespace."""
        return self._helper.enter(self._descriptor)

    def open_netlink(self, family: int) -> NetlinkSocket:
        """Open a netlink connection in the sandbox. The caller closes it."""
        with self._helper.enter(self._descriptor):
            return NetlinkSocket.open(family)

    def close_idle_netlink(self) -> None:
        """Close the netlink connections that do not have to stay open."""
        for family in self._open.keys() - self._kept:
            self._open.pop(family).close()

    def create_links(self, links: Sequence[EndpointLinkSpec]) -> None:
        """Create the links of these endpoints unless they exist, and set their addresses.

        The outer ends of new links are still down, and on no bridge.
        """
        with self.borrow_netlink(ROUTE) as route:
            route.send(link_setup_messages(links))
        if endpoints := [link.endpoint for link in links if link.endpoint.address6]:
            self.configure_ipv6(endpoints)

    def configure_ipv6(self, endpoints: Sequence[Endpoint]) -> None:
        """Set the IPv6 addresses and routes of existing links. Raises Unavailable, NetlinkError."""
        with self._helper.enter(self._descriptor):
            for endpoint in endpoints:
                for name, value in _SYSCTLS6.items():
                    _enable(f"net.ipv6.conf.{endpoint.name}.{name}", value)
        with self.borrow_netlink(ROUTE) as route:
            route.send(ipv6_setup_messages(endpoints))

    @property
    def netns_fd(self) -> int:
        return self._descriptor

    @property
    def netns_cookie(self) -> int:
        """Return the kernel's unique number of this namespace; 0 if it has no DNS resolver.

        Raises OSError before Linux 5.14, which does not report the number.
        """
        return 0 if self.udp is None else netns.netns_cookie(self.udp)

    def set_default_routes(self, endpoints: Sequence[Endpoint]) -> None:
        """Set the default routes for IPv4 and IPv6 to the gateways in `endpoints`.

        If no endpoint has a gateway for an IP version, remove the default route of this version.
        """
        wanted = next((endpoint for endpoint in endpoints if endpoint.gateway), None)
        wanted6 = next((endpoint for endpoint in endpoints if endpoint.gateway6), None)
        gone, made = [], []
        if wanted is None:
            gone = [
                rtnl.route_message(_ANYWHERE, endpoint.ifindex, delete=True)
                for endpoint in endpoints
            ]
        else:
            made.append(rtnl.route_message(_ANYWHERE, wanted.ifindex, IPv4Address(wanted.gateway)))
        # For IPv6, a new default route through another link does not replace the old one. So remove
        # the old one.
        gone += [
            rtnl.route_message(_ANYWHERE6, endpoint.ifindex, delete=True)
            for endpoint in endpoints
            if endpoint.address6 and endpoint is not wanted6
        ]
        if wanted6 is not None:
            made.append(
                rtnl.route_message(_ANYWHERE6, wanted6.ifindex, IPv6Address(wanted6.gateway6))
            )
        with self.borrow_netlink(ROUTE) as route:
            route.send(gone, GONE)
            route.send(made)

    def set_subnet_routes(self, endpoint: Endpoint) -> None:
        """Set the routes to the other IPv4 subnets of the endpoint's network."""
        with self.borrow_netlink(ROUTE) as route:
            # The container may have deleted its link, or switched it off.
            route.send(_subnet_routes(endpoint, ipv6=False), GONE | {errno.ENETDOWN})

    def remove_links(self, names: Sequence[str]) -> None:
        """Remove the network interfaces `names` of the sandbox, if they exist.

        Of a veth pair, both ends are removed.
        """
        with self.borrow_netlink(ROUTE) as route:
            route.send([rtnl.del_link(name) for name in names], GONE)

    def set_link_sysctls(self, endpoints: Sequence[Endpoint]) -> None:
        """Set the sysctls of these endpoints' links. Raises Invalid if the kernel refuses one."""
        if not any(endpoint.sysctls for endpoint in endpoints):
            return
        with self._helper.enter(self._descriptor):
            for endpoint in endpoints:
                _set_sysctls(endpoint.sysctls)

    def link_names(self) -> set[str]:
        """Return the names of the sandbox's links that are named eth0, eth1 and so on."""
        with self.borrow_netlink(ROUTE) as route:
            found = [rtnl.parse_link(message) for message in route.dump(rtnl.get_links())]
        return {link.name for link in found if link.name.startswith("eth")}

    def addresses(self) -> list[Address]:
        """Return the addresses of the sandbox's links, except loopback and link-local ones."""
        with self.borrow_netlink(ROUTE) as route:
            found = [
                rtnl.parse_address(message)
                for family in (socket.AF_INET, socket.AF_INET6)
                for message in route.dump(rtnl.get_addresses(family))
            ]
        addresses = (item.interface.ip for item in found)
        return [one for one in addresses if not one.is_loopback and not one.is_link_local]

    def set_table_layouts(self, layouts: tuple[TableLayout, ...]) -> None:
        """Set the table layouts for load balancing. This takes effect at the next `load_rules`.

        The nftables table for IPv6 is removed at once if it is not needed any more.
        """
        if BY_ADDRESS6 in self._layouts and BY_ADDRESS6 not in layouts:
            self.remove_ipv6_table()
        self._layouts = layouts
        self._kept = {NETFILTER} if layouts else set()
        self.close_idle_netlink()

    def remove_ipv6_table(self) -> None:
        """Remove the sandbox's nftables table for IPv6, if there is one."""
        with self.borrow_netlink(NETFILTER) as channel:
            nft.delete_table_if_exists(channel, TABLE6)

    def open_dns_sockets(self) -> None:
        """Open the sockets for the sandbox's DNS resolver."""
        with self._helper.enter(self._descriptor):
            self.udp, self.tcp = netns.open_dns_sockets(RESOLVER)

    def load_rules(
        self, groups: BackendGroups, endpoints: Sequence[Endpoint], gone: Sequence[str] = ()
    ) -> None:
        """Replace Shoal's nftables tables in the sandbox. `gone`: addresses that stay refused."""
        assert self.udp is not None
        assert self.tcp is not None
        ports = self.udp.getsockname()[1], self.tcp.getsockname()[1]
        requests = dns_redirect_rules(*ports, by_nat=in_user_namespace())
        subnets = tuple(subnet for endpoint in endpoints for subnet in endpoint.overlay_subnets)
        for shape in self._layouts:
            requests += load_balancing_rules(shape, subnets)
        requests += update_rejected_addresses(self._layouts, gone, ())
        ways = [way for way in return_paths(endpoints) if way.table_layout in self._layouts]
        for way in ways:
            requests += way.udp_snat_rules()
        wanted = {}
        for shape, counts, ready in self._own(balancer_updates(groups.initial_edits())):
            wanted[shape] = counts
            requests += [*nft_maps.add_backend_chains(table_name(shape), shape, counts), *ready]
        tables = (TABLE, TABLE6) if BY_ADDRESS6 in self._layouts else (TABLE,)
        with self.borrow_netlink(NETFILTER) as channel:
            if self._new:  # there is nothing to read or to delete, which saves time
                nft.send_transaction(channel, [*map(nft.add_table, tables), *requests])
            else:
                for table in tables:
                    own = [one for one in requests if one.body[0] == nft.table_family(table)]
                    nft_reload.reload_table(channel, table, own)
                if in_user_namespace():
                    self._forget_old_resolver(channel, ports[0])
        self.earlier = PreexistingFlows(set() if self._new else None)
        self._chains, self._subnets, self._new = wanted, subnets, False
        self._ways_back = ways
        self.refused = set(gone)

    def _forget_old_resolver(self, channel: NetlinkSocket, port: int) -> None:
        """End NAT to an earlier daemon's port, for clients that keep their socket, like nginx."""
        resolver = nft_maps.address_key(RESOLVER), port
        with self._helper.enter(self._descriptor):
            conntrack.delete_stale_udp_flows(channel, socket.AF_INET, {DNS_PORT: [resolver]})

    def update_backends(self, changes: Sequence[BalancerUpdate]) -> None:
        """Apply changes of the load balancing to the sandbox's nftables tables.

        Raises NetlinkError if the kernel's tables are not as expected; then call `load_rules`.
        """
        requests: list[Message] = []
        changes = self._own(changes)
        for shape, counts, ready in changes:
            missing = counts - self._chains.get(shape, set())
            requests += [*nft_maps.add_backend_chains(table_name(shape), shape, missing), *ready]
        with self.borrow_netlink(NETFILTER) as channel:
            nft.send_transaction(channel, requests)
        for shape, counts, _ in changes:
            self._chains[shape] = self._chains.get(shape, set()) | counts

    def _own(self, changes: Sequence[BalancerUpdate]) -> list[BalancerUpdate]:
        """Return the load balancing changes for the IP versions that the sandbox's overlays use."""
        return [step for step in changes if step.shape in self._layouts]

    def actual_state(self) -> set[KernelFact]:
        """Return the VIPs with their backends, and the number of rules, as the kernel has them.

        The result is empty if the tables do not exist.
        """
        with self.borrow_netlink(NETFILTER) as channel:
            found = nft_maps.read_table_state(channel, TABLE, maps=bool(self._layouts))
            if BY_ADDRESS6 in self._layouts:
                found |= {("ipv6", *fact) for fact in nft_maps.read_table_state(channel, TABLE6)}
        return found

    def desired_state(self, groups: Mapping[bytes, Collection[bytes]]) -> set[KernelFact]:
        """Return the content that the sandbox's tables should have with these VIPs."""
        rules = {
            shape: nft_maps.count_rules(load_balancing_rules(shape, self._subnets))
            for shape in self._layouts
        }
        for shape, chains in self._chains.items():
            rules[shape] += len(chains)
        for way in self._ways_back:
            if way.table_layout in rules:
                rules[way.table_layout] += len(way.subnets)
        ipv4 = {key: value for key, value in groups.items() if len(key) == 4}
        redirects = dns_redirect_rules(0, 0, by_nat=in_user_namespace())
        own = nft_maps.count_rules(redirects) + rules.get(BY_ADDRESS, 0)
        found = drift.desired_balancer_state(ipv4) | {("rules", own)}
        if BY_ADDRESS6 in rules:
            ipv6 = {key: value for key, value in groups.items() if len(key) > 4}
            more = drift.desired_balancer_state(ipv6) | {("rules", rules[BY_ADDRESS6])}
            found |= {("ipv6", *fact) for fact in more}
        return found

    def neighbours(self) -> list[tuple[int, str, str]]:
        """Return (interface number, address, MAC) for each entry that was learned by ARP or NDP.

        NDP entries are returned only if an overlay of the sandbox has IPv6.
        """
        with self.borrow_netlink(ROUTE) as route:
            found = route.dump(rtnl.get_neighbours(socket.AF_INET))
            if BY_ADDRESS6 in self._layouts:
                found += route.dump(rtnl.get_neighbours(socket.AF_INET6))
        entries = map(rtnl.parse_neighbour, found)
        return [
            (entry.index, entry.address, entry.mac)
            for entry in entries
            if entry.mac and entry.state & _VALID and not entry.is_permanent
        ]

    def retire_backends(self, idle: Sequence[str], gone: Sequence[str]) -> StaleConnections:
        """Return the connections to certain tasks that conntrack may have, and has to forget.

        `idle`: addresses of tasks that get no new connections. Only UDP connections to them are
        stale. `gone`: addresses of removed tasks. If the sandbox has used such an address, it
        refuses TCP connections to it until `unblock_addresses` or `load_rules` is called: the next
        packet of a forgotten connection looks like a new one.
        """
        with self.borrow_netlink(NETFILTER) as channel:
            # Each sandbox of a network is asked for each batch, so most get only this question.
            used = self._noted(channel, CALLED, [*idle, *gone])
            earlier = {at for at in (*idle, *gone) if at in self.earlier}
            if not (used or earlier) or not conntrack.count_flows(channel):
                return StaleConnections()
            balanced, called = self._noted(channel, BALANCED, [*used]), used.intersection(gone)
            left = called | earlier.intersection(gone)
            requests = update_rejected_addresses(self._layouts, left, ())
            for name, noted in ((CALLED, called), (BALANCED, balanced & {*gone})):
                for key in map(nft_maps.address_key, noted):
                    requests += nft.delete_elements(_table_for(key), name, [key])
            nft.send_transaction(channel, requests)
        self.refused |= left
        return StaleConnections(left, balanced | earlier)

    def _noted(self, channel: NetlinkSocket, name: str, addresses: Sequence[str]) -> set[str]:
        """Return those of `addresses` that are in the nftables set `name`."""
        keys = {nft_maps.address_key(at): at for at in addresses}
        found: set[str] = set()
        for table in (TABLE, TABLE6):
            if own := [key for key in keys if _table_for(key) is table]:
                found |= {keys[key] for key in nft.existing_elements(channel, table, name, own)}
        return found

    def unblock_addresses(self, back: Sequence[str]) -> None:
        """Allow connections to the addresses `back`, which belong to tasks again."""
        with self.borrow_netlink(NETFILTER) as channel:
            nft.send_transaction(channel, update_rejected_addresses(self._layouts, (), back))
        self.refused -= set(back)

    def flush_neighbours(self, found: Sequence[tuple[int, str, str]]) -> None:
        """Remove ARP and NDP entries, so that the kernel asks for the MAC addresses again.

        `found` has the form that `neighbours` returns.
        """
        requests = [
            rtnl.neighbour_message(index, address, mac, delete=True)
            for index, address, mac in found
        ]
        if requests:
            with self.borrow_netlink(ROUTE) as route:
                route.send(requests, GONE)

    def close(self) -> None:
        """Close all descriptors. The namespace stays mounted at its path."""
        for sock in (self.udp, self.tcp):
            if sock is not None:
                sock.close()
        for channel in self._open.values():
            channel.close()
        os.close(self._descriptor)

    def has_lingering_sockets(self) -> bool:
        """Whether TCP sockets other than the resolver's may keep the namespace after `destroy`.

        A closed connection whose peer does not answer does so for minutes.
        """
        try:
            with self.enter():
                return netns.count_tcp_sockets() > (self.tcp is not None)
        except OSError:
            return True

    def destroy(self) -> None:
        """Remove the namespace. The kernel deletes its links when no process or socket is left."""
        netns.unmount(self._path)
        self.close()


# states of usable ARP and NDP entries: reachable, stale, delay, probe
_VALID = 0x02 | 0x04 | 0x08 | 0x10


def _table_for(address: bytes) -> str:
    return TABLE if len(address) == 4 else TABLE6


def _prepare(sysctls: dict[str, str]) -> tuple[NetlinkSocket, NetlinkSocket]:
    for name, value in _SYSCTLS.items():
        netns.try_write_sysctl(name, value)
    route = NetlinkSocket.open(ROUTE)
    route.send([rtnl.set_link_up(1)])
    try:
        _set_sysctls(sysctls)
        return route, NetlinkSocket.open(NETFILTER)
    except BaseException:
        route.close()
        raise


def _enable(name: str, value: str) -> None:
    """Set a sysctl for IPv6. Raises Unavailable."""
    try:
        netns.write_sysctl(name, value)
    except OSError as error:
        raise Unavailable(
            f"the kernel of this node has no IPv6 ({name}: {error.strerror})"
        ) from error


def _set_sysctls(sysctls: Mapping[str, str]) -> None:
    """Set sysctls in the calling thread's namespace. Raises Invalid."""
    for name, value in sysctls.items():
        try:
            netns.write_sysctl(name, value)
        except OSError as error:
            raise Invalid(f"sysctl {name}={value} is refused: {error.strerror}") from error


def network_sysctls(wanted: dict[str, str]) -> dict[str, str]:
    """Return the sysctls in `wanted` that belong to the network namespace.

    Raises Invalid if one of these names contains an unprintable character, or "/" or "..", which
    could lead to another file.
    """
    for name in wanted:
        if name.startswith("net.") and ("/" in name or ".." in name or not name.isprintable()):
            raise Invalid(f"sysctl {name!r} is not a valid name")
    return {name: value for name, value in wanted.items() if name.startswith("net.")}


def render_hosts(hostname: str, addresses: Sequence[str]) -> str:
    """Return /etc/hosts for a sandbox."""
    lines = [
        "127.0.0.1\tlocalhost",
        "::1\tlocalhost ip6-localhost ip6-loopback",
        "fe00::\tip6-localnet",
        "ff00::\tip6-mcastprefix",
        "ff02::1\tip6-allnodes",
        "ff02::2\tip6-allrouters",
    ]
    if hostname:
        names = hostname if "." not in hostname else f"{hostname} {hostname.split('.')[0]}"
        lines += [f"{address}\t{names}" for address in addresses]
    return "\n".join(lines) + "\n"
