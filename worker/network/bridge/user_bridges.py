"""Creates the bridges, macvlan and ipvlan links of the networks that users create on this node.

Each bridge has an alias with the daemon's state directory and the network's id. So after a crash,
the daemon finds its bridges, and removes those of networks that no longer exist on disk. Use
`UserBridges` only on the thread of `NetnsThread`.
"""

import errno
import logging
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from common.errors import Conflict, NotFound, ShoalError, Unavailable
from worker.network import ipv6_forwarding, netns
from worker.network.bridge.firewall_rules import BridgeFirewallSpec, ruleset
from worker.network.drift import Drift, KernelFact, diff_state
from worker.network.host_sysctls import HostSysctls
from worker.network.loadbalancer import nft_maps
from worker.network.local.spec import BRIDGE, MACVLAN, LocalNetwork
from worker.network.netlink import nft, nft_reload, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, NetlinkError, NetlinkSocket
from worker.network.sandbox.sandbox import Endpoint

log = logging.getLogger(__name__)

_PROBE = "shoal-probe"
_VLANS = 4095


class UserBridges:
    """The bridges and parent links of all networks of one daemon.

    `own`: names of the interfaces that belong to no user's network. `mtu` returns the current MTU
    of the machine's network. `admit` makes the machine's other firewall rules follow `links`.
    """

    def __init__(
        self,
        *,
        home: NetlinkSocket,
        filter_: NetlinkSocket,
        owner: str,
        own: Sequence[str],
        settings: HostSysctls,
        mtu: Callable[[], int],
        admit: Callable[[], None],
    ) -> None:
        self._admit = admit
        self._home = home
        self._filter = filter_
        self._owner = owner
        self._own = tuple(own)
        self._settings = settings
        self._tables = (f"{own[0]}-nets", nft.Ip6TableName(f"{own[0]}-nets"))
        self._mtu = mtu
        self._networks: dict[str, LocalNetwork] = {}
        # network id -> interface number of its bridge or parent link
        self._indexes: dict[str, int] = {}
        self.problems: dict[str, str] = {}  # network id -> why its bridge could not be set up
        # network id -> MAC address of its bridge, which running containers know as their gateway
        self._macs: dict[str, str] = {}
        # removed networks whose interfaces may still exist, because the kernel refused a request
        self._gone: list[LocalNetwork] = []

    def __contains__(self, network_id: str) -> bool:
        return network_id in self._networks

    @property
    def _bridged(self) -> list[LocalNetwork]:
        """Return the networks that have their bridge. Rules for others could hit a foreign link."""
        networks = self._networks.values()
        return [net for net in networks if net.driver == BRIDGE and net.id in self._indexes]

    @property
    def links(self) -> set[str]:
        return {net.link for net in self._bridged}

    def external_access_by_link(self, family: int) -> dict[str, bool]:
        """Return the name of each bridge, and whether it is open to other machines.

        Only bridges that have IPv4 (`family` 0) or IPv6 (`family` 1) are returned.
        """
        return {
            net.link: net.exposes_all_ports(family)
            for net in self._bridged
            if net.subnets_by_family[family]
        }

    def start(self, networks: Iterable[LocalNetwork], kept: Collection[str] = ()) -> None:
        """Create the bridges of `networks`, and remove the bridges of all other networks.

        Call `load_rules` afterwards. `kept`: ids of networks whose records cannot be read. The
        interfaces of these networks stay.
        """
        wanted = self._networks = {network.id: network for network in networks}
        self._remove_probe()
        for link in map(rtnl.parse_link, self._home.dump(rtnl.get_links())):
            place, _, network_id = link.alias.rpartition("#")
            ours = place == self._owner and link.kind in ("bridge", "vlan")
            if ours and network_id not in wanted and network_id not in kept:
                self._release(link)
        for network in wanted.values():
            self._try_to_make(network)

    def _try_to_make(self, network: LocalNetwork) -> None:
        """Like `_make`, but only log errors, because all other networks can still work."""
        try:
            self._make(network)
        except (OSError, ShoalError) as error:
            log.error("network %s: %s", network.name, error)

    def create(self, network: LocalNetwork) -> None:
        """Create the bridge of `network`. For macvlan and ipvlan, check the parent interface.

        A parent interface that is a VLAN, such as `eth0.5`, is created if it is missing.

        After an error, new interfaces are removed again. Raises Conflict if the interface name is
        in use, NotFound if there is no parent interface, Unavailable, NetlinkError.
        """
        self._discard_gone()
        try:
            self._make(network)
            if network.driver != BRIDGE:
                self._probe(network)
            self._networks[network.id] = network
            self._load()
        except BaseException:
            self._networks.pop(network.id, None)
            self._indexes.pop(network.id, None)
            self._discard(network)
            raise

    def _discard(self, network: LocalNetwork) -> None:
        """Remove the interfaces that Shoal created for `network`.

        Interfaces of other programs stay, even if they have the same names. A VLAN link that
        another network uses stays, too. If the kernel refuses, `load_rules` tries again.
        """
        if network.driver == BRIDGE:
            self._settings.untrack_link(network.link)
            self._macs.pop(network.id, None)
            self.problems.pop(network.id, None)
        self._gone.append(network)
        self._discard_gone()

    def _discard_gone(self) -> None:
        while self._gone:
            self._remove_links(self._gone[-1])
            self._gone.pop()

    def _remove_links(self, network: LocalNetwork) -> None:
        for name in {network.link, _first_name(network)}:
            link = self._find(name)
            if link is not None and self._is_of(network, link):
                self._release(link)

    def _release(self, link: rtnl.Link) -> None:
        """Remove a link that Shoal created, unless another network uses it."""
        heir = next((one for one in self._networks.values() if one.link == link.name), None)
        if heir is None:
            self._home.send([rtnl.del_link(link.name)], GONE)
        else:  # several networks can use the same VLAN link
            self._home.send([rtnl.set_alias(link.index, self._alias(heir))])

    def _alias(self, network: LocalNetwork) -> str:
        return f"{self._owner}#{network.id}"

    def _is_of(self, network: LocalNetwork, link: rtnl.Link) -> bool:
        """Whether `link` was created for `network`. If it has no alias, it is unfinished."""
        return link.alias == self._alias(network) or (
            not link.alias and link.name == _first_name(network)
        )

    def remove(self, network_id: str) -> None:
        """Remove the bridge or VLAN link that was created for a network. Safe to repeat.

        A VLAN link stays if another network uses it.
        """
        network = self._networks.pop(network_id, None)
        self._indexes.pop(network_id, None)
        if network is not None:
            self._discard(network)
            self._load()

    @property
    def ifindexes(self) -> set[int]:
        """Return the interface numbers of all bridges and parent links."""
        return set(self._indexes.values())

    def desired_state(self) -> set[KernelFact]:
        """Return the bridges that must be up, and their addresses.

        They are compared with the kernel's state. A bridge is left out while its name is taken.
        """
        found: set[KernelFact] = set()
        for network in self._networks.values():
            if network.driver == BRIDGE and not self._is_displaced(network):
                found.add(("up", network.link))
                found |= {("address", network.link, str(own)) for own in _addresses(network)}
        return found

    def _is_displaced(self, network: LocalNetwork) -> bool:
        link = None if network.id in self._indexes else self._find(network.link)
        return link is not None and not self._is_of(network, link)

    def repair(self, missing: Collection[KernelFact]) -> None:
        """Restore the bridges that occur in the facts `missing`, with settings and addresses."""
        links = {link for _, link, *_ in missing}
        for network in self._networks.values():
            if network.driver == BRIDGE and network.link in links:
                self._try_to_make(network)

    def load_rules(self) -> None:
        """Replace the bridges' nftables tables in the kernel by new ones.

        Also remove the interfaces of removed networks, if the kernel refused that before.
        """
        self._discard_gone()
        self._load()

    def close(self) -> None:
        """Remove all bridges and VLAN links, and the bridges' nftables tables.

        The next start creates them again.
        """
        for network_id in list(self._networks):
            self._discard(self._networks.pop(network_id))
        for table in self._tables:
            nft.delete_table_if_exists(self._filter, table)

    def find_drift(self) -> list[Drift]:
        """Return the bridges' nftables tables that lack rules or have too many."""
        differences = []
        for family, table in enumerate(self._tables):
            rules = self._ruleset(family)
            if family and not rules:
                continue
            wanted: set[KernelFact] = {("rules", nft_maps.count_rules(rules))}
            found = nft_maps.read_table_state(self._filter, table, maps=False)
            differences += diff_state("bridges", "", wanted, found or {("rules", 0)})
        return differences

    def _ruleset(self, family: int) -> list[Message]:
        """Return the firewall rules for IPv4 (`family` 0) or IPv6 (1); [] if none are needed."""
        rules = [
            BridgeFirewallSpec(
                net.link,
                subnet.network if subnet else None,
                internal=net.internal or not subnet,
                talk=net.is_icc_enabled,
                masquerade=net.has_masquerade,
                is_open=bool(subnet) and net.exposes_all_ports(family),
            )
            for net in sorted(self._bridged, key=lambda net: net.link)
            # Unlike IPv6, IPv4 cannot be switched off for a link, so every bridge needs its rules.
            if (subnet := net.subnets_by_family[family]) or family == 0
        ]
        return ruleset(self._tables[family], rules, self._own) if rules else []

    def _load(self) -> None:
        for family, table in enumerate(self._tables):
            if rules := self._ruleset(family):
                nft_reload.reload_table(self._filter, table, rules)
            else:
                nft.delete_table_if_exists(self._filter, table)
        self._admit()

    def _make(self, network: LocalNetwork) -> None:
        if network.driver == BRIDGE:
            try:
                self._make_bridge(network)
            except (OSError, ShoalError) as error:
                self.problems[network.id] = f"network {network.name} does not work: {error}"
                raise
        else:
            parent = self._find(network.link) or self._make_vlan(network)
            self._indexes[network.id] = parent.index

    def _make_bridge(self, network: LocalNetwork) -> None:
        alias = self._alias(network)
        link = self._find(network.link)
        if link is not None and not self._is_of(network, link):
            self._indexes.pop(network.id, None)
            self._settings.untrack_link(network.link)
            raise Conflict(
                f"interface {network.link} exists already and belongs to something else: "
                "choose another com.docker.network.bridge.name"
            )
        if link is not None and link.alias:
            index, self._macs[network.id] = link.index, link.mac
        else:
            index = self._add_bridge(network, alias)
        self._indexes[network.id] = index
        self._home.send([rtnl.set_link_up(index)])
        self._tune(network, index)
        self.problems.pop(network.id, None)

    def _add_bridge(self, network: LocalNetwork, alias: str) -> int:
        """Create the bridge, set its alias, and rename it if the user chose a name.

        The first name is derived from the network's id. So if the daemon is killed before it sets
        the alias, the next start recognizes the bridge.
        """
        name = _first_name(network)
        mac = self._macs.setdefault(network.id, f"02:42:{os.urandom(4).hex(':')}")
        mtu = network.mtu or self._mtu()
        self._home.send([rtnl.add_bridge(name, mtu=mtu, mac=mac)], {errno.EEXIST})
        index = rtnl.parse_link(self._home.query(rtnl.get_link(name))).index
        self._home.send([rtnl.set_alias(index, alias)])
        if network.link != name:
            self._home.send([rtnl.set_link_up(index, False), rtnl.set_name(index, network.link)])
        return index

    def _find(self, name: str) -> rtnl.Link | None:
        try:
            return rtnl.parse_link(self._home.query(rtnl.get_link(name)))
        except NetlinkError as error:
            if error.errno != errno.ENODEV:
                raise
            return None

    def _tune(self, network: LocalNetwork, index: int) -> None:
        """Set the sysctls and addresses of a bridge.

        Raises NetlinkError, or Unavailable if the bridge needs IPv6 and the kernel has none.
        """
        self._settings.enforce(f"net/ipv4/conf/{network.link}/route_localnet", "1")
        if network.subnet6 is not None:
            try:
                if ipv6_forwarding.enable_ipv6(network.link):
                    self._settings.began_forwarding.add(6)
            except Unavailable as error:
                raise Unavailable(f"{error}; leave out --ipv6") from error
            self._settings.enforce("net/ipv6/conf/all/forwarding", "1")
            self._settings.enforce(f"net/ipv6/conf/{network.link}/disable_ipv6", "0")
            self._home.send([rtnl.ipv6_loopback_route(index)])
        else:
            self._settings.enforce(f"net/ipv6/conf/{network.link}/disable_ipv6", "1")
        self._home.send([rtnl.add_address(index, address) for address in _addresses(network)])

    def _probe(self, network: LocalNetwork) -> None:
        """Check that the kernel can create macvlan or ipvlan links for a new network.

        Raises Unavailable. Do not call this for a network with containers: in the mode `passthru`,
        a parent can have only one macvlan link.
        """
        self._remove_probe()
        try:
            self._home.send([self._child(network, self._indexes[network.id], _PROBE)])
        except NetlinkError as error:
            raise Unavailable(
                f"the kernel of this machine refuses {network.driver} on {network.link}: "
                f"{error.strerror}"
            ) from error
        self._remove_probe()

    def _remove_probe(self) -> None:
        self._home.send([rtnl.del_link(_PROBE)], GONE)

    def _make_vlan(self, network: LocalNetwork) -> rtnl.Link:
        """Create the network's parent link, which is a VLAN: `eth0.5` is VLAN 5 of eth0.

        Raises NotFound, Unavailable, NetlinkError.
        """
        name, _, number = network.link.rpartition(".")
        parent = self._find(name) if number.isdecimal() and 0 < int(number) < _VLANS else None
        if parent is None:
            raise NotFound(f"parent interface {network.link} is not on this machine")
        try:
            self._home.send([rtnl.add_vlan(network.link, parent.index, int(number))])
        except NetlinkError as error:
            raise Unavailable(
                f"the kernel of this machine cannot create VLAN {network.link} (module 8021q): "
                f"{error.strerror}"
            ) from error
        made = rtnl.parse_link(self._home.query(rtnl.get_link(network.link)))
        self._home.send([rtnl.set_alias(made.index, self._alias(network))])
        return made

    def _child(
        self,
        network: LocalNetwork,
        parent: int,
        name: str,
        *,
        index: int = 0,
        namespace: int = -1,
        mac: str = "",
    ) -> Message:
        kind = rtnl.add_macvlan if network.driver == MACVLAN else rtnl.add_ipvlan
        return kind(name, parent, network.driver_mode, index=index, mac=mac, namespace=namespace)

    def ensure_link(self, network_id: str) -> bool:
        """Create the network's bridge or VLAN link if it is missing.

        Return whether that was necessary; a new bridge has no ports yet. Raises the errors of
        `create`.
        """
        network = self._networks[network_id]
        index = self._indexes.get(network_id)
        found = self._find(network.link)
        if found is not None and found.index == index and network_id not in self.problems:
            return False
        self._make(network)
        self._load()
        return True

    def mtu(self, network_id: str) -> int:
        network = self._networks.get(network_id)
        return (network.mtu if network is not None else 0) or self._mtu()

    def attach_port(self, network_id: str, port: str) -> None:
        """Connect `port`, the outer end of a sandbox's veth pair, to the bridge, if that exists."""
        if (index := self._indexes.get(network_id)) is None:
            return
        self._home.send(
            [rtnl.disable_ipv6_addrgen(port), rtnl.enslave(port, index)], {errno.EAFNOSUPPORT}
        )
        if not self._networks[network_id].is_icc_enabled:
            near = rtnl.parse_link(self._home.query(rtnl.get_link(port))).index
            self._home.send([rtnl.set_isolated(near, True)])
        elif netns.read_sysctl("net/bridge/bridge-nf-call-iptables") == "1":
            # Requests to the container's own published ports are now bridged instead of routed.
            # Without need, the mode stays off, because it also returns the container's broadcasts.
            near = rtnl.parse_link(self._home.query(rtnl.get_link(port))).index
            self._home.send([rtnl.set_hairpin(near, True)])

    def create_endpoint_link(self, endpoint: Endpoint, namespace: int) -> None:
        """Create the macvlan or ipvlan link of `endpoint` in `namespace`, a descriptor.

        Raises Unavailable.
        """
        network = self._networks[endpoint.network_id]
        parent = self._indexes[endpoint.network_id]
        child = self._child(
            network,
            parent,
            endpoint.name,
            index=endpoint.ifindex,
            namespace=namespace,
            mac=endpoint.mac,
        )
        try:
            self._home.send([child])
        except NetlinkError as error:
            raise Unavailable(
                f"network {network.name}: the kernel refuses {network.driver} on {network.link}: "
                f"{error.strerror}"
            ) from error


def _addresses(network: LocalNetwork) -> list[IPv4Interface | IPv6Interface]:
    """Return the addresses of the network's bridge."""
    return [
        ip_interface(f"{subnet.gateway}/{subnet.network.prefixlen}")
        for family, subnet in enumerate(network.subnets_by_family)
        if subnet is not None and not network.is_isolated_from_host(family)
    ]


def _first_name(network: LocalNetwork) -> str:
    """Return the name with which the bridge is created.

    The bridge keeps this name if the user chose no other.
    """
    return f"br-{network.id[:12]}"
