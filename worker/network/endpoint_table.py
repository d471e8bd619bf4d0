"""Stores this node's endpoint table, and answers queries about it. Makes no I/O.

The endpoint table lists the networks, services, endpoints and nodes of the cluster that this node
needs to know.

`EndpointTable.apply` applies a change and returns what is affected. The code that configures the
kernel then asks the table for the complete wanted state of the affected parts, so this step can
safely be repeated.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from socket import inet_aton
from typing import Any, NamedTuple

from common.protocol.endpoint_table import (
    SERVED_BY,
    IngressBackend,
    NetworkChange,
    NetworkItem,
    NodeLocalNetwork,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    UnorderedDigest,
    entry_key,
)
from worker.network.drift import Drift, KernelFact, diff_state
from worker.network.ipam import wireguard_address
from worker.network.netlink.codec import encode_address

Key = tuple[str, ...]

# In the index of names, this stands in place of a network id if a service has the name on all of
# its networks.
EVERYWHERE = ""
# In the index of names, host names begin with this. No name of a query has capitals.
_HOST = "HOST:"


@dataclass
class TableChanges:
    """The parts of the kernel's network state that a change of the table may affect."""

    peers: bool = False
    # ids of overlay networks that changed, or that have new, moved or removed endpoints
    networks: set[str] = field(default_factory=set)
    # ids of overlay networks whose own definition changed
    redefined: set[str] = field(default_factory=set)
    # network id -> old and new addresses of its new, moved or removed endpoints
    placed: dict[str, set[str]] = field(default_factory=dict)
    # (network id, service id) of services that changed, or whose tasks changed
    groups: set[tuple[str, str]] = field(default_factory=set)
    # ids of services whose published ports or backends changed
    published: set[str] = field(default_factory=set)
    # (network id, address) of new endpoints, and of endpoints with a new MAC
    moved: set[tuple[str, str]] = field(default_factory=set)
    # (network id, address) of endpoints that were removed, or lost this address
    gone: set[tuple[str, str]] = field(default_factory=set)
    # (network id, address) of endpoints that get no new connections any more
    idle: set[tuple[str, str]] = field(default_factory=set)
    # addresses at which a task served published ports until it was removed or got another address
    gone_ingress: set[str] = field(default_factory=set)
    # (network id, VIP) of VIPs that a service does not have any more
    vips_gone: set[tuple[str, str]] = field(default_factory=set)
    # (protocol, published port) of ports that a service does not publish any more
    ports_gone: set[tuple[str, int]] = field(default_factory=set)


class RemoteEndpoint(NamedTuple):
    """The MAC address of an endpoint on another node, and that node's VXLAN address (VTEP)."""

    mac: str
    vtep: str


class EndpointTable:
    """The endpoint table: all items by key, and indexes for the queries."""

    def __init__(self) -> None:
        self._items: dict[Key, NetworkItem] = {}
        self._begin()

    def _begin(self) -> None:
        self._digest = UnorderedDigest()
        self._endpoints: dict[str, dict[str, OverlayEndpoint]] = defaultdict(dict)
        self._members: dict[tuple[str, str], dict[str, OverlayEndpoint]] = defaultdict(dict)
        self._backends: dict[str, dict[str, IngressBackend]] = defaultdict(dict)
        self._peers: dict[str, Peer] = {}
        self._services: dict[str, ServiceEntry] = {}
        # services with ports that answer only at some addresses
        self._narrow: dict[str, ServiceEntry] = {}
        self._names: dict[tuple[str, str], set[Key]] = defaultdict(set)
        self._addresses: dict[tuple[str, str], set[Key]] = defaultdict(set)

    def items(self) -> Collection[NetworkItem]:
        return self._items.values()

    def digest(self) -> str:
        """Return the digest of all items.

        If this table has the same items as the dispatcher's table, their digests are equal.
        """
        return self._digest.hex

    def rebuild_indexes(self) -> None:
        """Build all indexes of the table again from its items."""
        items, self._items = self._items, {}
        self._begin()
        self.apply(NetworkChange(complete=True, puts=tuple(items.values())))

    def find_index_drift(self) -> list[Drift]:
        """Return where the table's indexes do not match its items.

        There should be no difference; otherwise, DNS answers may be out of date.
        """
        if self._is_sound():
            return []
        fresh = EndpointTable()
        fresh.apply(NetworkChange(complete=True, puts=tuple(self._items.values())))
        return diff_state("names", "", fresh._facts(), self._facts())

    def _is_sound(self) -> bool:
        """Whether the table's indexes match its items. This check is fast."""
        kinds = ("endpoints", "backends", "peers", "services", "narrow", "names", "at")
        counts = dict.fromkeys(kinds, 0)
        for place, item in self._items.items():
            match item:
                case OverlayEndpoint():
                    counts["endpoints"] += 1
                    group = self._members.get((item.network_id, item.service_id), {})
                    network = self._endpoints.get(item.network_id, {})
                    there = network.get(item.task_id) == item == group.get(item.task_id)
                case IngressBackend():
                    counts["backends"] += 1
                    there = self._backends.get(item.service_id, {}).get(item.task_id) == item
                case Peer():
                    counts["peers"] += 1
                    there = self._peers.get(item.node_id) == item
                case ServiceEntry():
                    counts["services"] += 1
                    counts["narrow"] += _is_narrow(item)
                    there = self._services.get(item.service_id) == item
                    there = there and (item.service_id in self._narrow or not _is_narrow(item))
                case _:
                    there = True
            names, addresses = set(_names(item)), set(_addresses(item))
            counts["names"] += len(names)
            counts["at"] += len(addresses)
            there = there and all(place in self._names.get(name, ()) for name in names)
            if not there or not all(place in self._addresses.get(at, ()) for at in addresses):
                return False
        return counts == {
            "endpoints": sum(map(len, self._endpoints.values())),
            "backends": sum(map(len, self._backends.values())),
            "peers": len(self._peers),
            "services": len(self._services),
            "narrow": len(self._narrow),
            "names": sum(map(len, self._names.values())),
            "at": sum(map(len, self._addresses.values())),
        } and counts["endpoints"] == sum(map(len, self._members.values()))

    def _facts(self) -> set[KernelFact]:
        indexes: tuple[Mapping[Any, Any], ...] = (
            self._endpoints,
            self._members,
            self._backends,
            self._peers,
            self._services,
            self._narrow,
            self._names,
            self._addresses,
        )
        found: set[KernelFact] = {("digest", self.digest())}
        for number, index in enumerate(indexes):
            for place, items in index.items():
                inside = items if isinstance(items, dict | set) else (items,)
                values = inside.values() if isinstance(inside, dict) else inside
                found |= {("index", number, place, str(item)) for item in values}
        return found

    def apply(self, change: NetworkChange) -> TableChanges:
        """Apply `change` to the endpoint table, and return what it may affect in the kernel."""
        touched = TableChanges()
        removes = {tuple(gone) for gone in change.removes}
        if change.complete:
            removes |= self._items.keys() - {entry_key(item) for item in change.puts}
        for gone in removes:
            self._set(gone, None, touched)
        for item in change.puts:
            self._set(entry_key(item), item, touched)
        touched.groups |= {
            (network_id, sidecar[1])
            for network_id, owner_id in touched.groups
            for sidecar in self._names.get((network_id, SERVED_BY + owner_id.lower()), ())
        }
        return touched

    def _set(self, place: Key, new: NetworkItem | None, touched: TableChanges) -> None:
        old = self._items.pop(place, None)
        if new is not None:
            self._items[place] = new
        if old == new:
            return
        if old is not None:
            self._digest.remove(old)
            self._unindex(place, old)
        if new is not None:
            self._digest.add(new)
            self._index(place, new)
        _note(old, new, touched)

    def _index(self, place: Key, item: NetworkItem) -> None:
        match item:
            case OverlayEndpoint():
                self._endpoints[item.network_id][item.task_id] = item
                self._members[item.network_id, item.service_id][item.task_id] = item
            case IngressBackend():
                self._backends[item.service_id][item.task_id] = item
            case Peer():
                self._peers[item.node_id] = item
            case ServiceEntry():
                self._services[item.service_id] = item
                if _is_narrow(item):
                    self._narrow[item.service_id] = item
        for network_id, name in _names(item):
            self._names[network_id, name].add(place)
        for network_id, address in _addresses(item):
            self._addresses[network_id, address].add(place)

    def _unindex(self, place: Key, item: NetworkItem) -> None:
        match item:
            case OverlayEndpoint():
                _discard(self._endpoints, item.network_id, item.task_id)
                _discard(self._members, (item.network_id, item.service_id), item.task_id)
            case IngressBackend():
                _discard(self._backends, item.service_id, item.task_id)
            case Peer():
                self._peers.pop(item.node_id)
            case ServiceEntry():
                self._services.pop(item.service_id)
                self._narrow.pop(item.service_id, None)
        for found in _names(item):
            self._names[found].discard(place)
            if not self._names[found]:
                del self._names[found]
        for found in _addresses(item):
            self._addresses[found].discard(place)
            if not self._addresses[found]:
                del self._addresses[found]

    def standalone_endpoints(self, node_id: str) -> Iterator[OverlayEndpoint]:
        """Yield the endpoints on node `node_id` of containers that belong to no task."""
        for network_id in self._endpoints:
            for item in self._members.get((network_id, ""), {}).values():
                if item.node_id == node_id:
                    yield item

    def network(self, network_id: str) -> OverlayNetwork | None:
        item = self._items.get(("network", network_id))
        return item if isinstance(item, OverlayNetwork) else None

    def node_local_network(self, network_id: str) -> NodeLocalNetwork | None:
        """Return the network if each node creates it itself, or else None."""
        item = self._items.get(("network", network_id))
        return item if isinstance(item, NodeLocalNetwork) else None

    def networks(self) -> Iterator[OverlayNetwork]:
        return (item for item in self._items.values() if isinstance(item, OverlayNetwork))

    def service(self, service_id: str) -> ServiceEntry | None:
        return self._services.get(service_id)

    def services(self) -> Iterable[ServiceEntry]:
        return self._services.values()

    def is_backend(self, task_id: str) -> bool:
        return ("ingress", task_id) in self._items

    def backend_address(self, task_id: str) -> str:
        """Return the address to which published ports lead for the task, or ""."""
        item = self._items.get(("ingress", task_id))
        return item.address if isinstance(item, IngressBackend) else ""

    def is_backend_address(self, address: str) -> bool:
        """Whether the task at `address` serves published ports, or has done so until now."""
        groups = self._backends.values()
        return any(backend.address == address for group in groups for backend in group.values())

    def peers(self) -> Collection[Peer]:
        return self._peers.values()

    def remote_endpoints(
        self, network_id: str, node_id: str, own: str = "", among: Collection[str] | None = None
    ) -> dict[str, RemoteEndpoint]:
        """Return the endpoints of a network that are on nodes other than `node_id`.

        Nodes with the address `own` are left out, too. The result maps each IP address to the
        endpoint's MAC address and its node's VXLAN address. With `among`, it has only these.
        """
        network = self.network(network_id)
        encrypted = network is not None and network.encrypted
        found: dict[str, RemoteEndpoint] = {}
        endpoints: Iterable[OverlayEndpoint] = self._endpoints.get(network_id, {}).values()
        if among is not None:
            items = (
                item for address in among for item in self.find_by_address(network_id, address)
            )
            endpoints = (item for item in items if isinstance(item, OverlayEndpoint))
        for endpoint in sorted(endpoints, key=attrgetter("active", "task_id")):
            peer = self._peers.get(endpoint.node_id)
            if endpoint.node_id == node_id or peer is None or peer.address == own:
                continue
            if endpoint.mac:
                vtep = str(wireguard_address(peer.index)) if encrypted else peer.address
                remote = found[endpoint.address] = RemoteEndpoint(endpoint.mac, vtep)
                if endpoint.address6:
                    found[endpoint.address6] = remote
        return found if among is None else {at: found[at] for at in among if at in found}

    def nodes_with_active_tasks(self, network_id: str) -> set[str]:
        """Return the ids of the nodes that have an active endpoint on a network."""
        return {one.node_id for one in self._endpoints.get(network_id, {}).values() if one.active}

    def mac_for_ip(self, network_id: str, address: str) -> str:
        """Return the MAC address of the endpoint that has `address`; "" if there is none."""
        for item in self.find_by_address(network_id, address):
            if isinstance(item, OverlayEndpoint):
                return item.mac
        return ""

    def backends(self, network_id: str, service_id: str) -> list[OverlayEndpoint]:
        """Return the endpoints to which a service's name leads: active ones, or else starting ones.

        Another container may have to set a task up before its health check can pass.
        """
        members = self._serving(network_id, service_id)
        active = [item for item in members if item.active]
        return active or [item for item in members if item.starting]

    def has_active_tasks(self, network_id: str, service_id: str) -> bool:
        return any(item.active for item in self._serving(network_id, service_id))

    def _serving(self, network_id: str, service_id: str) -> Collection[OverlayEndpoint]:
        """Return a service's endpoints. A sidecar has its owner's, once its own are inactive."""
        own = self._members.get((network_id, service_id), {}).values()
        service = self._services.get(service_id)
        owner_id = service.owner_id(network_id) if service else ""
        if not owner_id or any(item.active for item in own):
            return own
        return self._members.get((network_id, owner_id), {}).values()

    def active_addresses(self, network_id: str, service_id: str) -> list[str]:
        """Return the addresses of a service's `backends` on a network, always in the same order.

        IPv4 addresses come first, then IPv6 addresses.
        """
        live = self.backends(network_id, service_id)
        found = sorted({item.address for item in live}, key=inet_aton)
        ipv6 = {item.address6 for item in live if item.address6}
        return found + sorted(ipv6, key=encode_address) if ipv6 else found

    def vips(self, network_id: str) -> dict[str, str]:
        """Return the virtual IPs on a network, each with the id of its service."""
        return {
            vip: item.service_id for item in self.services() for vip in item.virtual_ips(network_id)
        }

    def published_ports(self, service_id: str) -> dict[tuple[str, int], set[tuple[str, int]]]:
        """Return the published ports of a service, each with its active backends.

        Keys are (protocol, published port); backends are (address, target port).
        """
        service = self.service(service_id)
        if service is None:
            return {}
        backends = [
            item
            for item in self._backends.get(service_id, {}).values()
            if item.active and item.address
        ]
        return {
            (port.protocol, port.published): {
                (item.address, _target(item, port)) for item in backends
            }
            for port in service.ports
        }

    def address_bound_ports(self) -> dict[tuple[str, int], tuple[str, ...]]:
        """Return the published ports that are open only at some addresses of a node.

        The result maps each port to the ranges of these addresses.
        """
        return {
            (port.protocol, port.published): port.at
            for service in self._narrow.values()
            for port in service.ports
            if port.at
        }

    def shared_ports(self) -> set[tuple[str, int]]:
        """Return the published ports that answer even if another program has them."""
        ports = (port for service in self._narrow.values() for port in service.ports)
        return {(port.protocol, port.published) for port in ports if port.over}

    def find_by_name(self, network_id: str, name: str) -> list[NetworkItem]:
        """Return the services and endpoints that have the DNS name `name` on the network.

        `name` is in lower case. A service without virtual IPs (endpoint mode dnsrr) is found if it
        has tasks on the network.
        """
        places = set(self._names.get((network_id, name), ()))
        for place in self._names.get((EVERYWHERE, name), ()):
            if (network_id, place[1]) in self._members:
                places.add(place)
        return [self._items[place] for place in sorted(places)]

    def find_by_hostname(self, network_id: str, name: str) -> list[NetworkItem]:
        """Return the endpoints of the tasks whose host name is `name`, which is in lower case."""
        places = self._names.get((network_id, _HOST + name), ())
        return [self._items[place] for place in sorted(places)]

    def find_by_address(self, network_id: str, address: str) -> list[NetworkItem]:
        """Return the services and endpoints that have `address` on the network."""
        places = self._addresses.get((network_id, address), ())
        return [self._items[place] for place in sorted(places)]


def _discard(index: dict, outer: object, inner: str) -> None:  # type: ignore[type-arg]
    inside = index.get(outer)
    if inside is not None:
        inside.pop(inner, None)
        if not inside:
            del index[outer]


def _target(backend: IngressBackend, port: PublishedPort) -> int:
    for own in backend.ports or ():
        if (own.protocol, own.published) == (port.protocol, port.published):
            return own.target
    return port.target


def _is_narrow(service: ServiceEntry) -> bool:
    """Whether a port of `service` does not answer at all addresses, or not at all times."""
    return any(port.at or port.over for port in service.ports)


def _names(item: NetworkItem) -> Iterator[tuple[str, str]]:
    match item:
        case ServiceEntry():
            yield EVERYWHERE, item.name.lower()
            for network_id in {*item.vips, *item.aliases}:
                for name in {item.name, *item.aliases.get(network_id, ())}:
                    yield network_id, name.lower()
        case OverlayEndpoint():
            for name in {item.task_name, *item.aliases} - {""}:
                yield item.network_id, name.lower()
            if item.hostname:
                yield item.network_id, _HOST + item.hostname.lower()


def _addresses(item: NetworkItem) -> Iterator[tuple[str, str]]:
    match item:
        case ServiceEntry():
            yield from ((network_id, vip) for network_id, vip in item.vips.items() if vip)
            yield from (item.vips6 or {}).items()
        case OverlayEndpoint():
            yield from ((item.network_id, address) for address in item.addresses)


def _note(old: NetworkItem | None, new: NetworkItem | None, touched: TableChanges) -> None:
    match old or new:
        case Peer():
            touched.peers = True
        case OverlayNetwork():
            for found in (touched.networks, touched.redefined):
                found.add((new or old).id)  # type: ignore[union-attr]
        case OverlayEndpoint():
            _note_endpoint(old, new, touched)  # type: ignore[arg-type]
        case ServiceEntry():
            _note_service(old, new, touched)  # type: ignore[arg-type]
        case IngressBackend():
            _note_backend(old, new, touched)  # type: ignore[arg-type]


def _note_endpoint(
    old: OverlayEndpoint | None, new: OverlayEndpoint | None, touched: TableChanges
) -> None:
    for item in (old, new):
        if item is not None:
            touched.groups.add((item.network_id, item.service_id))
    either = new or old
    assert either is not None
    network_id = either.network_id
    if old is None or new is None or _place(old) != _place(new):
        touched.networks.add(network_id)
        placed = touched.placed.setdefault(network_id, set())
        placed.update(old.addresses if old else (), new.addresses if new else ())
    if old is not None:
        _note_old(old, new, touched)
    if new is not None and (old is None or old.mac != new.mac):
        touched.moved.update((network_id, address) for address in new.addresses)


def _note_old(old: OverlayEndpoint, new: OverlayEndpoint | None, touched: TableChanges) -> None:
    for address in old.addresses:
        if new is None or address not in new.addresses:
            touched.gone.add((old.network_id, address))
        elif (old.active and not new.active) or (old.starting and not (new.active or new.starting)):
            touched.idle.add((old.network_id, address))


def _place(item: OverlayEndpoint) -> tuple[object, ...]:
    return item.address, item.address6, item.mac, item.node_id


def _note_service(
    old: ServiceEntry | None, new: ServiceEntry | None, touched: TableChanges
) -> None:
    for item in (old, new):
        if item is not None:
            touched.groups.update((network_id, item.service_id) for network_id in item.vips)
            if item.ports:
                touched.published.add(item.service_id)
    if old is not None:
        now = set(_addresses(new)) if new is not None else set()
        touched.vips_gone |= set(_addresses(old)) - now
        ports = {(port.protocol, port.published) for port in new.ports} if new else set()
        touched.ports_gone |= {(port.protocol, port.published) for port in old.ports} - ports


def _note_backend(
    old: IngressBackend | None, new: IngressBackend | None, touched: TableChanges
) -> None:
    for item in (old, new):
        if item is not None:
            touched.published.add(item.service_id)
    if old is not None and (new is None or new.address != old.address):
        touched.gone_ingress.add(old.address)
