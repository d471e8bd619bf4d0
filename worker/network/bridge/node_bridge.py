"""Creates the node's own network, which connects the containers' sandboxes to the node.

Sandboxes use it to reach other networks, and to receive requests to published ports. `macvlan.py`
describes the network interfaces.
"""

import errno
import hashlib
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

from common.errors import Unavailable
from worker.network import netns
from worker.network.bridge.macvlan import MacvlanParent
from worker.network.drift import KernelFact
from worker.network.host_sysctls import HostSysctls
from worker.network.ipam import gateway
from worker.network.netlink import rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, NetlinkError, NetlinkSocket
from worker.network.sandbox.sandbox import Endpoint

_ATTEMPTS = 64
_BRIDGE = "-lan"  # suffix of the bridge's name


class NodeBridge:
    """The bridge of the node's own network, and the node's interface to its sandboxes.

    Their names begin with `shoal0`, or with `shoal1` … if several daemons share the network
    namespace. `machine` is a descriptor of this namespace. Use this class only on the thread of
    `NetnsThread`.
    """

    def __init__(
        self,
        *,
        home: NetlinkSocket,
        machine: int,
        owner: str,
        name: str,
        settings: HostSysctls,
    ) -> None:
        self._home = home
        self._owner = owner
        self._settings = settings
        self._trunk = MacvlanParent(home, machine, name)
        self.name = name
        self.bridge = f"{name}{_BRIDGE}"
        self.subnets: tuple[IPv4Network, ...] = ()
        self._connect()

    @classmethod
    def open(
        cls, home: NetlinkSocket, machine: int, owner: str, settings: HostSysctls
    ) -> "NodeBridge":
        """Return the bridge of the daemon with the state directory `owner`.

        Create missing interfaces.
        """
        links = {link.name: link for link in map(rtnl.parse_link, home.dump(rtnl.get_links()))}
        first = _first_name(owner)
        mine = next(
            (one for one in links.values() if one.alias == owner and one.name != first), None
        )
        if mine is None:
            name = next(
                name
                for name in (f"shoal{number}" for number in range(_ATTEMPTS))
                if not links.keys() & {name, f"{name}{_BRIDGE}"}
            )
        else:
            name = mine.name.removesuffix(_BRIDGE)
            # In an earlier release, the bridge itself was the node's interface, and had its name.
            if mine.kind == "bridge" and name == mine.name:
                home.send(_rename(mine.index, f"{name}{_BRIDGE}"))
        return cls(home=home, machine=machine, owner=owner, name=name, settings=settings)

    @property
    def name_suffix(self) -> int:
        """Return the number in the interface's name: 0 for `shoal0`."""
        return int(self.name.removeprefix("shoal"))

    @property
    def blocked_links(self) -> tuple[str, ...]:
        """Return the network interfaces from which the node must accept no packets.

        These are the bridge and the parent of the macvlan links. If the node accepted packets from
        them, these packets would bypass firewall rules that an admin has written for the node's
        interface to its sandboxes. Without macvlan, the bridge itself is this interface, and the
        result is empty.
        """
        return (self.bridge, f"{self.name}-trunk") if self.link != self.bridge else ()

    def _connect(self) -> None:
        """Create the missing interfaces of the node's network."""
        links = list(map(rtnl.parse_link, self._home.dump(rtnl.get_links())))
        if self.bridge not in {link.name for link in links}:
            _make(self._home, self._owner, self.bridge)
        self.link = self.name if self._trunk.create(self.bridge) else self.bridge
        self._index, self._bridge = map(self._number_of, (self.link, self.bridge))
        self.mac = rtnl.parse_link(self._home.query(rtnl.get_link(self.link))).mac
        # If another program removes the bridge, the next start finds this interface by its alias.
        self._home.send([rtnl.set_alias(self._index, self._owner)])
        # An existing interface may serve published ports by IPv6, and would lose its addresses.
        in_use = {link.name for link in links if link.index == self._index}
        for name in {self.link, self.bridge} - in_use:
            self._settings.enforce(f"net/ipv6/conf/{name}/disable_ipv6", "1")
        self._tune()

    def _tune(self) -> None:
        keep = self._settings.enforce
        keep("net/ipv4/ip_forward", "1")
        if Path("/proc/sys/net/ipv4/ip_forward").read_text().strip() != "1":
            raise Unavailable("net.ipv4.ip_forward is 0 and cannot be set: containers need it")
        # `route_localnet` lets 127.0.0.1:PORT of the machine reach containers. `accept_local` saves
        # the kernel a look-up of the source address of each packet. Rules in
        # `ingress/filter_rules.py` prevent abuse of both settings.
        for name in ("route_localnet", "accept_local"):
            keep(f"net/ipv4/conf/{self.link}/{name}", "1")
        # These interfaces forward no packets. `ingress/nat_table.py` drops packets from them to the
        # node.
        for name in self.blocked_links:
            keep(f"net/ipv4/conf/{name}/forwarding", "0")
        links = map(rtnl.parse_link, self._home.dump(rtnl.get_links()))
        others = (one for one in links if one.kind == "bridge" and one.name != self.bridge)
        # Other programs may need these sysctls for their bridges, and may start after this daemon.
        if all(one.alias.startswith(f"{self._owner}#") for one in others):
            for name in ("iptables", "ip6tables"):
                netns.try_write_sysctl(f"net.bridge.bridge-nf-call-{name}", "0")
        netns.try_write_sysctl("net.ipv4.neigh.default.gc_thresh3", "65536")

    def set_subnets(self, subnets: tuple[IPv4Network, ...]) -> None:
        """Give the node the gateway addresses of exactly these subnets. Raises NetlinkError."""
        wanted = {(self._index, IPv4Interface((gateway(net), net.prefixlen))) for net in subnets}
        found = map(rtnl.parse_address, self._home.dump(rtnl.get_addresses()))
        ours = (self._index, self._bridge)
        actual = {(item.index, item.interface) for item in found if item.index in ours}
        self._home.send([rtnl.add_address(*item) for item in wanted - actual])
        self._home.send([rtnl.del_address(*item) for item in actual - wanted])
        self.subnets = subnets

    @property
    def ifindexes(self) -> set[int]:
        """Return the interface numbers of the bridge and the node's interface to its sandboxes."""
        return {self._index, self._bridge}

    def desired_state(self) -> set[KernelFact]:
        """Return the network interfaces that must be up, and their addresses.

        They are compared with the kernel's state.
        """
        gateways = (f"{gateway(subnet)}/{subnet.prefixlen}" for subnet in self.subnets)
        # While the other end of their parent is down, macvlan links have no carrier.
        port = (f"{self.name}-port",) if self.blocked_links else ()
        return {
            *(("up", name) for name in {self.link, self.bridge, *self.blocked_links, *port}),
            *(("address", self.link, address) for address in gateways),
        }

    def repair(self) -> None:
        """Create missing interfaces of the node's network, switch all on, and set the addresses."""
        self._connect()
        names = {self.link, self.bridge, *self.blocked_links}
        self._home.send([rtnl.set_link_up(self._number_of(name)) for name in sorted(names)])
        self.set_subnets(self.subnets)

    def _number_of(self, name: str) -> int:
        return rtnl.parse_link(self._home.query(rtnl.get_link(name))).index

    def create_macvlan(self, endpoint: Endpoint, namespace: int, mtu: int) -> bool:
        """Create the macvlan link of `endpoint` in `namespace` (a descriptor).

        Return False if the sandbox needs a veth pair instead. Then use `attach_port` for the outer
        end of this pair.
        """
        try:
            made = self._trunk.create_link(endpoint, namespace, mtu)
        except NetlinkError as error:
            if error.errno != errno.ENODEV:
                raise
            self._connect()  # another program removed the macvlan's parent link
            self.set_subnets(self.subnets)
            made = self._trunk.create_link(endpoint, namespace, mtu)
        return made

    @property
    def mtu(self) -> int:
        """Return the MTU of the node's interface to its sandboxes. It is read from the kernel."""
        return rtnl.parse_link(self._home.query(rtnl.get_link(self.link))).mtu

    def set_mtu(self, mtu: int, ports: Collection[str]) -> None:
        """Set the MTU of the node's network, and of `ports`, the outer ends of veth pairs."""
        links = map(rtnl.parse_link, self._home.dump(rtnl.get_links()))
        self._home.send(rtnl.set_mtus((one for one in links if one.name in ports), mtu), GONE)
        if self.link != self.bridge:
            self._trunk.set_mtu(mtu)

    def add_neighbour(self, endpoint: Endpoint, *, delete: bool = False) -> None:
        """Tell the kernel the MAC address of `endpoint` permanently, or make it forget this.

        Otherwise, the node would ask all of its sandboxes, perhaps a thousand. And any of them
        could answer, and so get the requests to another one's published ports.
        """
        addresses = (cidr.partition("/")[0] for cidr in (endpoint.address, endpoint.address6))
        entries = [
            rtnl.neighbour_message(self._index, at, endpoint.mac, delete) for at in addresses if at
        ]
        with suppress(OSError):  # without an entry, the kernel asks
            self._home.send(entries)

    def attach_port(self, port: str) -> None:
        """Connect the network interface `port` to the bridge, and give it no IPv6 address.

        With an IPv6 address, the kernel would send useless packets: duplicate address detection and
        multicast reports.
        """
        requests = [rtnl.disable_ipv6_addrgen(port), rtnl.enslave(port, self._bridge)]
        self._home.send(requests, {errno.EAFNOSUPPORT})

    def destroy(self) -> None:
        names = (self.name, f"{self.name}-trunk", self.bridge)
        self._home.send([rtnl.del_link(name) for name in names], {errno.ENODEV})


def _make(home: NetlinkSocket, owner: str, name: str) -> None:
    """Create the daemon's bridge with a temporary name, and rename it to `name`.

    The temporary name is derived from `owner`, the daemon's state directory. So if the daemon is
    killed before it sets the alias, the next start still recognizes the bridge.

    The MAC address is derived from `owner`, too. So if another program removes the bridge, the new
    bridge gets the MAC that running sandboxes know.
    """
    first = _first_name(owner)
    mac = f"02:53:{_digest(owner)[:4].hex(':')}"
    home.send([rtnl.add_bridge(first, mac=mac)], {errno.EEXIST})
    index = rtnl.parse_link(home.query(rtnl.get_link(first))).index
    home.send([rtnl.set_alias(index, owner), *_rename(index, name)])


def _rename(index: int, name: str) -> list[Message]:
    return [rtnl.set_link_up(index, False), rtnl.set_name(index, name), rtnl.set_link_up(index)]


def _first_name(owner: str) -> str:
    return f"sh{_digest(owner).hex()[:12]}"


def _digest(owner: str) -> bytes:
    return hashlib.sha256(owner.encode()).digest()


_MTU_MAX = 65535


def default_route_mtu(home: NetlinkSocket) -> int:
    """Return the smallest MTU of the interfaces with a default route, or else that of Ethernet."""
    routes = map(rtnl.parse_route, home.dump(rtnl.get_routes()))
    # Other tables than the main one have the default routes through Shoal's own VXLAN device.
    used = {one.index for one in routes if one.table == 254 and not one.destination.prefixlen}
    links = map(rtnl.parse_link, home.dump(rtnl.get_links()))
    return min((min(link.mtu, _MTU_MAX) for link in links if link.index in used), default=1500)


def underlay_mtu(home: NetlinkSocket, address: str) -> int:
    """Return the MTU of the interface that has `address`, but at most 65535.

    Raises Unavailable if there is no such interface.
    """
    for item in map(rtnl.parse_address, home.dump(rtnl.get_addresses())):
        if str(item.interface.ip) == address:
            links = map(rtnl.parse_link, home.dump(rtnl.get_links()))
            # The MTU of the loopback interface is larger than bridges and tunnels allow.
            return min(next(link.mtu for link in links if link.index == item.index), _MTU_MAX)
    raise Unavailable(f"no interface of this machine has the node's address {address}")
