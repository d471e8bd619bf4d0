"""The endpoint table, from which a node builds its part of the overlay networks.

The dispatcher calculates the table from the store, and sends it with assignments. From this table,
the worker creates network interfaces, forwarding entries, neighbour entries, load balancer maps and
DNS answers. So all of these have the same names and addresses.
"""

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec import UNSET, UnsetType

from common.model.network import NetworkSpec
from common.wire.messagepack import encode_array

# Fields for IPv6 are UNSET if they have no value, and messages do not contain them then. So older
# daemons, which do not know these fields, calculate the same digests if nothing uses IPv6.
# `gc=False`: the objects of this module cannot form reference cycles.


class Peer(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="peer"):
    """A node of the cluster.

    `index` is the number of its subnet in `node_pool`, the address range for the nodes' containers.
    """

    node_id: str
    index: int
    address: str
    # Public WireGuard key of the node, for encrypted networks; "" if it has none
    tunnel_key: str = ""
    ipv6: tuple[str, ...] | UnsetType = UNSET  # IPv6 addresses at which the node can be reached
    ipv4: tuple[str, ...] | UnsetType = UNSET  # its IPv4 addresses other than `address`


class Subnet(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    subnet: str  # such as "10.0.1.0/24" or "fd00:1::/64"
    gateway: str  # such as "10.0.1.1"; reserved, but nobody answers at this address


class OverlayNetwork(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="network"):
    id: str
    name: str
    vni: int
    subnets: tuple[Subnet, ...]
    internal: bool = False
    attachable: bool = False
    mtu: int = 0  # 0: the MTU of the underlay, less the headers that Shoal adds
    encrypted: bool = False


class NodeLocalNetwork(msgspec.Struct, frozen=True, kw_only=True, tag="node-network"):
    """A network of the cluster that each node creates itself, if the node has tasks on it."""

    id: str
    spec: NetworkSpec


class OverlayEndpoint(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="endpoint"):
    """The connection of a task or another container to a network.

    For a task, `active` is true while the task is running, healthy and wanted. Only active
    endpoints are in DNS and behind the VIP of their service. But all endpoints have forwarding and
    neighbour entries.

    For a container that is not a task, `service_id` is "", and `task_id` is the id of its
    `ContainerAttachment`.

    `hostname` leads to a task also before it is active. `starting` and `single` are only for tasks
    of compose files: a starting one is behind the VIP while no other is active, and a single
    replica finds itself under its service's name. All three are UNSET until every node knows them.
    """

    task_id: str
    network_id: str
    node_id: str
    address: str  # without prefix length
    mac: str
    task_name: str = ""
    service_id: str = ""
    aliases: tuple[str, ...] = ()
    active: bool = False
    address6: str | UnsetType = UNSET
    hostname: str | UnsetType = UNSET
    starting: bool | UnsetType = UNSET
    single: bool | UnsetType = UNSET

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return the IPv4 and IPv6 addresses.

        Only endpoints on a node's own networks can lack IPv4.
        """
        if not self.address6:
            return (self.address,)
        return (self.address, self.address6) if self.address else (self.address6,)


class PublishedPort(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A port that a service publishes on all nodes.

    The port is open only at those addresses of a node that are in the ranges `at`. UNSET means all
    addresses. With `over`, the port is shared with another program, which gets the requests only
    while the service has no active task.
    """

    protocol: str  # tcp or udp
    published: int
    target: int
    at: tuple[str, ...] | UnsetType = UNSET
    over: bool | UnsetType = UNSET


# Prefixes of the aliases for a `container_name`: each service that has it is a claimant, and one
# stack owns it. A user's alias cannot have a tab. A new field would upset the digest of 0.7.0.
CLAIMED_NAME, OWNED_NAME = "claimed\t", "owned\t"
SERVED_BY = "served\t"  # prefix of the alias that has the id of a sidecar's owner


class ServiceEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="service"):
    """The data of a service that the load balancer and the DNS server need."""

    service_id: str
    name: str
    vips: dict[str, str] = {}  # network id -> VIP; empty in mode dnsrr
    aliases: dict[str, tuple[str, ...]] = {}  # network id -> additional DNS names
    ports: tuple[PublishedPort, ...] = ()  # only ports of mode ingress
    vips6: dict[str, str] | UnsetType = UNSET

    def owner_id(self, network_id: str) -> str:
        """Return the id of the service whose tasks serve the VIPs of this sidecar, or ""."""
        for alias in self.aliases.get(network_id, ()):
            if alias.startswith(SERVED_BY):
                return alias.removeprefix(SERVED_BY)
        return ""

    def virtual_ips(self, network_id: str) -> tuple[str, ...]:
        """Return the VIPs of the service on one network."""
        vip = self.vips.get(network_id)
        vip6 = self.vips6.get(network_id) if self.vips6 else None
        if vip6:
            return (vip, vip6) if vip else (vip6,)
        return (vip,) if vip else ()


class IngressBackend(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="ingress"):
    """A task that serves published ports of its service.

    `address` is the task's address in its node's own subnet. `ports` are those for which the task
    has another target than its service, because an update has yet to replace it.
    """

    task_id: str
    service_id: str
    node_id: str
    address: str
    active: bool = False
    ports: tuple[PublishedPort, ...] | UnsetType = UNSET


NetworkItem = (
    Peer | OverlayNetwork | NodeLocalNetwork | OverlayEndpoint | ServiceEntry | IngressBackend
)


def entry_key(item: NetworkItem) -> tuple[str, ...]:
    """Return the key of `item` in the endpoint table. The table has one item for each key."""
    match item:
        case Peer():
            return ("peer", item.node_id)
        case OverlayNetwork() | NodeLocalNetwork():
            return ("network", item.id)
        case OverlayEndpoint():
            return ("endpoint", item.network_id, item.task_id)
        case ServiceEntry():
            return ("service", item.service_id)
        case IngressBackend():
            return ("ingress", item.task_id)


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_MODULUS = 1 << 128


class UnorderedDigest:
    """A fingerprint of a set of items. Their order does not matter.

    The digest is the sum of the items' hashes. So after a change, only the changed items have to be
    hashed. The digest finds errors, but an attacker could create other items with the same digest.
    This is no danger, because only nodes of the cluster use it.
    """

    def __init__(self) -> None:
        self._sum = 0

    def add(self, item: object) -> None:
        self._sum = (self._sum + _fingerprint(item)) % _MODULUS

    def remove(self, item: object) -> None:
        """Remove `item`. It must have been added before."""
        self._sum = (self._sum - _fingerprint(item)) % _MODULUS

    def merge(self, other: "UnorderedDigest") -> None:
        """Add all items of the digest `other`."""
        self._sum = (self._sum + other._sum) % _MODULUS

    @property
    def hex(self) -> str:
        """Return the digest as 32 hexadecimal digits."""
        return f"{self._sum:032x}"


def _fingerprint(item: object) -> int:
    return int.from_bytes(hashlib.blake2b(_encoder.encode(item), digest_size=16).digest(), "big")


class NetworkChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the endpoint table. A `complete` change replaces the whole table."""

    complete: bool = False
    puts: tuple[NetworkItem, ...] = ()
    removes: tuple[tuple[str, ...], ...] = ()  # keys of the items to remove


class EncodedChange(msgspec.Struct, frozen=True, kw_only=True):
    """A NetworkChange with encoded `puts`. They are encoded only once for many agents."""

    complete: bool = False
    puts: msgspec.Raw = msgspec.Raw(b"\x90")  # an empty array in MessagePack
    removes: tuple[tuple[str, ...], ...] = ()


def encode_items(items: Iterable[NetworkItem]) -> bytes:
    """Return the encoded items, one after the other."""
    return b"".join(map(_encoder.encode, items))


def encode_change(
    puts: Iterable[bytes],
    count: int,
    removes: Iterable[tuple[str, ...]] = (),
    *,
    complete: bool = False,
) -> EncodedChange:
    """Return a change of the endpoint table.

    `puts` has `count` items, encoded by `encode_items`.
    """
    return EncodedChange(
        complete=complete, puts=msgspec.Raw(encode_array(puts, count)), removes=tuple(removes)
    )
