"""Stores the networks of this node, with the addresses and DNS names of their containers.

Use `LocalNetworkStore` on the event loop, except `add` and `remove`, which wait for the disk.
`bridge/user_bridges.py` creates the networks' bridges.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address, ip_interface, ip_network
from itertools import chain, product

from msgspec import UNSET

from common.errors import Conflict, Forbidden, Invalid, NotFound, ShoalError
from common.model import proxy_network
from common.protocol.endpoint_table import (
    NetworkChange,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    ServiceEntry,
    Subnet,
    entry_key,
)
from worker.network.dns.name_resolution import NetworkScope
from worker.network.endpoint_table import EndpointTable
from worker.network.ipam import Address, Ipam
from worker.network.local.spec import BRIDGE, LocalNetwork, LocalSubnet
from worker.network.model import Interface, SandboxSpec
from worker.network.sandbox.sandbox import Endpoint, SandboxRecord
from worker.network.state_files import JsonFileStore

_KIND = "networks"
_SHORT = 12


class LocalNetworkStore:
    """All networks of this node by id, except bridge, host, none and configuration networks.

    A change is written to disk before it is made in the kernel.
    """

    def __init__(self, journal: JsonFileStore) -> None:
        self._journal = journal
        self._networks: dict[str, LocalNetwork] = {}
        # network id -> free and used addresses, for IPv4 and for IPv6
        self._ipams: dict[str, tuple[Ipam | None, ...]] = {}
        self.names = EndpointTable()  # DNS names of this node's containers
        # container id -> its entries in `names`
        self._shown: dict[str, tuple[OverlayEndpoint, ...]] = {}

    def load(self, records: Iterable[SandboxRecord]) -> list[LocalNetwork]:
        """Return the networks on the disk, and mark the addresses of existing sandboxes as used."""
        for network in self._journal.load_all(_KIND, LocalNetwork).values():
            self._networks[network.id] = network
            self._ipams[network.id] = tuple(map(_ipam, network.subnets_by_family))
        for record in records:
            for endpoint in record.legs:
                for ipam, cidr in self._given(
                    endpoint.network_id, (endpoint.address, endpoint.address6)
                ):
                    ipam.mark_used(ip_interface(cidr).ip)
        return list(self._networks.values())

    def mark_address_used(self, address: Address) -> None:
        """Mark `address` as used on each network that contains it."""
        for ipam in chain.from_iterable(self._ipams.values()):
            if ipam is not None and address in ipam.subnet:
                ipam.mark_used(address)

    def __contains__(self, network_id: str) -> bool:
        return network_id in self._networks

    def all(self) -> list[LocalNetwork]:
        return list(self._networks.values())

    def get(self, network_id: str) -> LocalNetwork:
        """Return the network with this id. Raises NotFound."""
        found = self._networks.get(network_id)
        if found is None:
            raise NotFound(f"network {network_id} not found")
        return found

    def check_no_conflict(self, wanted: LocalNetwork) -> None:
        """Check that `wanted` does not conflict with an existing network.

        Raises Conflict if the name or the interface is in use, Forbidden if the subnets overlap.
        """
        for other in self._networks.values():
            if other.name == wanted.name and other.shared == wanted.shared:
                raise Conflict(f"network with name {wanted.name} already exists")
            if other.driver == wanted.driver == "bridge" and other.link == wanted.link:
                raise Conflict(
                    f"interface {wanted.link} is in use by network {other.name}: choose another one"
                )
            for mine, its in product(wanted.subnets, other.subnets):
                if mine.network.overlaps(its.network):
                    raise Forbidden(
                        "invalid pool request: Pool overlaps with other one on this address space: "
                        f"{mine.subnet} with {its.subnet} of network {other.name}"
                    )

    def add(self, network: LocalNetwork) -> None:
        """Store a network. Blocks until it is on disk."""
        self._journal.put(_KIND, network.id, network, sync=True)
        self._networks[network.id] = network
        self._ipams[network.id] = tuple(map(_ipam, network.subnets_by_family))

    def remove(self, network_id: str) -> None:
        """Remove a network. Blocks until the removal is on disk. Safe to repeat."""
        self._journal.remove(_KIND, network_id, sync=True)
        self._networks.pop(network_id, None)
        self._ipams.pop(network_id, None)

    def allocate_addresses(
        self, network_id: str, requested: str, requested6: str
    ) -> tuple[str, str]:
        """Reserve an IPv4 and an IPv6 address on a network, and return them with prefix lengths.

        `requested` and `requested6` are the user's addresses, or "" for free ones. The result
        has "" for an IP version that the network does not have. Raises NotFound, Invalid,
        Forbidden, Unavailable. After an error, neither address is reserved.
        """
        network = self.get(network_id)
        for text in filter(None, (requested, requested6)):
            check_requested_address(network, text)
        found: list[str] = []
        try:
            for ipam, text in zip(self._ipams[network_id], (requested, requested6), strict=True):
                found.append("")
                if ipam is not None:
                    address = ipam.claim(ip_address(text)) if text else ipam.allocate()
                    found[-1] = f"{address}/{ipam.subnet.prefixlen}"
        except ShoalError:
            for ipam, cidr in self._given(network_id, found):
                ipam.release(ip_interface(cidr).ip)
            raise
        return found[0], found[1]

    def release_addresses(self, endpoints: Iterable[Endpoint]) -> None:
        for endpoint in endpoints:
            for ipam, cidr in self._given(
                endpoint.network_id, (endpoint.address, endpoint.address6)
            ):
                ipam.release(ip_interface(cidr).ip)

    def _given(self, network_id: str, cidrs: Iterable[str]) -> list[tuple[Ipam, str]]:
        """Return each address in `cidrs` with the `Ipam` of its IP version.

        `cidrs` has the IPv4 address first, then the IPv6 address. Empty ones are left out.
        """
        ipams = self._ipams.get(network_id, ())
        return [(ipam, cidr) for ipam, cidr in zip(ipams, cidrs, strict=False) if ipam and cidr]

    def get_as_cluster_network(self, network_id: str) -> OverlayNetwork | None:
        """Return a bridge network of this node in the form of a cluster network, or else None.

        Macvlan and ipvlan share their subnets with machines that only other DNS servers know.
        """
        network = self._networks.get(network_id)
        if network is None or network.driver != BRIDGE:
            return None
        subnets = (Subnet(subnet=one.subnet, gateway=one.gateway) for one in network.subnets)
        return OverlayNetwork(id=network_id, name=network.name, vni=0, subnets=tuple(subnets))

    def register_names(self, record: SandboxRecord, bridge: str) -> None:
        """Register the sandbox's names, so that other containers can resolve them.

        `bridge`: the id of the node's own bridge. On this bridge, containers can resolve only names
        that the user set with `--link`.
        """
        self.unregister_names(record.spec.id)
        aliases = {item.network_id: item.aliases for item in record.spec.attachments}
        shown = tuple(
            self._endpoint(record.spec, interface, aliases.get(interface.network_id, ()))
            for interface in record.sandbox.interfaces
            if interface.network_id in self._networks or interface.network_id == bridge
        )
        self._shown[record.spec.id] = shown
        self.names.apply(NetworkChange(puts=shown))

    def _endpoint(
        self, spec: SandboxSpec, interface: Interface, aliases: Sequence[str]
    ) -> OverlayEndpoint:
        named = interface.network_id in self._networks
        return OverlayEndpoint(
            task_id=spec.id,
            network_id=interface.network_id,
            node_id="",
            address=interface.address.split("/")[0],
            mac=interface.mac,
            task_name=spec.name if named else "",
            aliases=dns_names(spec.name, aliases, spec.id, spec.hostname)[1:] if named else (),
            active=True,
            address6=interface.address6.split("/")[0] or UNSET,
        )

    def unregister_names(self, container_id: str) -> None:
        gone = self._shown.pop(container_id, ())
        self.names.apply(NetworkChange(removes=tuple(entry_key(item) for item in gone)))

    def dns_entries(self, network_id: str, ref: str) -> list[NetworkItem]:
        """Return the DNS entries on a network of the running container with this id or name."""
        if ref not in self._shown:
            return self.names.find_by_name(network_id, ref.lower())
        return [item for item in self._shown[ref] if item.network_id == network_id]


def dns_names(name: str, aliases: Sequence[str], id: str, hostname: str) -> tuple[str, ...]:
    """Return a container's DNS names for other containers. The first is the container's name."""
    return tuple(dict.fromkeys([name, *aliases, id[:_SHORT], *([hostname] if hostname else [])]))


def check_requested_address(network: LocalNetwork, requested: str) -> None:
    """Check the address that a user chose for a container on `network`. Raises Invalid."""
    subnet = network.subnet6 if ":" in requested else network.subnet
    if subnet is None:
        family = "IPv6" if ":" in requested else "IPv4"
        raise Invalid(f"network {network.name} has no {family}: create it with --{family.lower()}")
    try:
        address = ip_address(requested)
    except ValueError as error:
        raise Invalid(f"invalid IP address: {requested}") from error
    if address not in subnet.network:
        raise Invalid(
            f"Invalid address {requested}: It does not belong to any of this network's subnets"
        )


def _ipam(subnet: LocalSubnet | None) -> Ipam | None:
    if subnet is None:
        return None
    return Ipam(
        subnet.network,
        gateway_=ip_address(subnet.gateway),
        within=ip_network(subnet.ip_range) if subnet.ip_range else None,
        reserved=[ip_address(text) for text in subnet.aux.values()],
    )


class SandboxNameTable:
    """Resolves DNS names for one sandbox: those of the cluster, of this node, and of `--link`."""

    def __init__(
        self,
        cluster: EndpointTable,
        here: LocalNetworkStore,
        links: Mapping[tuple[str, str], set[str]],
        on_listed: Callable[[str], None],
    ) -> None:
        """Combine the DNS names of the cluster and of this node with those of `--link`.

        `links`: (network id, name in lower case) -> ids or names of linked containers. `on_listed`
        gets the id of each service whose tasks are looked up.
        """
        self._cluster = cluster
        self._here = here
        self._links = links
        self._on_listed = on_listed

    def network(self, network_id: str) -> OverlayNetwork | None:
        return self._cluster.network(network_id) or self._here.get_as_cluster_network(network_id)

    def _table(self, network_id: str) -> EndpointTable:
        endpoints = self._cluster.network(network_id)
        return self._here.names if endpoints is None else self._cluster

    def find_by_name(self, network_id: str, name: str) -> list[NetworkItem]:
        if linked := self._links.get((network_id, name)):
            return [item for one in linked for item in self._here.dns_entries(network_id, one)]
        return self._table(network_id).find_by_name(network_id, name)

    def find_by_hostname(self, network_id: str, name: str) -> list[NetworkItem]:
        return self._table(network_id).find_by_hostname(network_id, name)

    def find_by_address(self, network_id: str, address: str) -> list[NetworkItem]:
        return self._table(network_id).find_by_address(network_id, address)

    def service(self, service_id: str) -> ServiceEntry | None:
        return self._cluster.service(service_id)

    def has_active_tasks(self, network_id: str, service_id: str) -> bool:
        return self._table(network_id).has_active_tasks(network_id, service_id)

    def active_addresses(self, network_id: str, service_id: str) -> list[str]:
        self._on_listed(service_id)
        return self._table(network_id).active_addresses(network_id, service_id)


def dns_scopes(record: SandboxRecord, bridge: str) -> list[NetworkScope]:
    """Return the networks on which a sandbox can resolve names.

    The node's own bridge is included only if the user linked containers on it (`--link`). The
    proxy's network never is: its names would lead to addresses that tasks cannot reach.
    """
    return [
        NetworkScope(item.network_id, item.network_name, item.address.partition("/")[0])
        for item in record.spec.attachments
        if (item.network_id != bridge or item.links) and item.network_id != proxy_network.NETWORK_ID
    ]


def container_link_aliases(record: SandboxRecord) -> dict[tuple[str, str], set[str]]:
    found: dict[tuple[str, str], set[str]] = {}
    for item in record.spec.attachments:
        for link in item.links:
            ref, _, alias = link.partition(":")
            found.setdefault((item.network_id, alias.lower()), set()).add(ref)
    return found
