"""Collects the networks and routes of the nodes, with which overlays should not overlap.

If an overlay used the range of a node's own network, containers could not reach the machines there.
Routes are treated less strictly, because a route often leads to a large range that is mostly
unused. So a user can choose a subnet within such a range, but not one that covers all of it.

An attacker may control a worker. So its networks count fully only up to `WORKER_ADDRESSES_MAX`
addresses, and otherwise as routes. If they leave no subnet free, they do not count at all.

No node reports what lies behind its default route. See `likely_provider_ranges` for that.
"""

import ipaddress
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from common.log import rate_limited_logger
from common.model.base import Object
from common.model.cluster import overlapping_node_subnets
from common.model.network import Network
from common.model.node import Node, Role
from manager.allocator.ipam import DEFAULT_POOL
from manager.store.view import View

log = rate_limited_logger(__name__)

RANGES_MAX = 128  # maximum number of networks that are read from one node, and of routes
PREFIX_MIN = 8  # wider ranges are ignored: they are a VPN's default routes, or nonsense
WORKER_ADDRESSES_MAX = 1 << 21  # an eighth of the default pool, and twice Docker's bridge networks
# Private networks at AWS, Azure, Hetzner and Oracle usually begin at 10.0.0.0. DigitalOcean's lie
# above 10.100.0.0, and Google's in 10.128.0.0/9. k3s, Podman and Kubernetes take 10.42, 10.88 and
# 10.96. None of them takes this part of the default pool by itself.
PREFERRED_RANGE = ipaddress.IPv4Network("10.80.0.0/13")
_PROVIDER_PREFIX = 16  # the usual size of a provider's private network


class HostSubnet(NamedTuple):
    range: ipaddress.IPv4Network
    node: str  # hostname of the node, or its id if it has none
    routed: bool = False  # True: the node reaches the range through a gateway or a tunnel
    of_worker: bool = False  # True: nothing but a worker's report says that the range is in use
    is_dns_server: bool = False  # True: only subnets that Shoal chooses avoid the range

    def collides(self, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network) -> bool:
        """Whether `subnet` collides with `range`, so that no overlay network can use `subnet`.

        IPv6 subnets never collide, because nodes report only IPv4 ranges.
        """
        if self.is_dns_server or subnet.version != self.range.version:
            return False
        return self.range.subnet_of(subnet) if self.routed else self.range.overlaps(subnet)

    def __str__(self) -> str:
        kind = "a route" if self.routed else "a network"
        return f"{self.range}, {kind} of node {self.node}"


def host_networks(view: View) -> Iterator[HostSubnet]:
    """Yield the networks, routes and DNS servers of all nodes. Invalid ranges are skipped."""
    for node in view.find(Node):
        name = node.description.hostname or node.id
        of_worker = node.role is Role.WORKER
        yield from _networks(node)
        for range in _ranges((node.status.addr,)):
            yield HostSubnet(range, name)
        for range in _ranges(node.description.routes):
            if range.prefixlen >= PREFIX_MIN:
                yield HostSubnet(range, name, routed=True, of_worker=of_worker)
        for range in _ranges(node.description.dns_servers):
            if range.num_addresses == 1:
                yield HostSubnet(range, name, routed=True, of_worker=of_worker, is_dns_server=True)


def _networks(node: Node) -> Iterator[HostSubnet]:
    """Yield the networks that `node` has reported, the smallest first."""
    name, addresses = node.description.hostname or node.id, 0
    for range in sorted(_ranges(node.description.networks), key=lambda one: -one.prefixlen):
        addresses += range.num_addresses
        is_too_much = node.role is Role.WORKER and addresses > WORKER_ADDRESSES_MAX
        if is_too_much or range.prefixlen < PREFIX_MIN:
            log.warning(
                "a node reports very large networks; overlay networks may overlap with this one",
                extra={"reported_by": name, "network": range},
            )
        if range.prefixlen >= PREFIX_MIN:
            yield HostSubnet(range, name, routed=is_too_much, of_worker=node.role is Role.WORKER)


def likely_provider_ranges(
    near: Iterable[HostSubnet], pools: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
) -> list[set[str]]:
    """Return sets of ranges that new overlays avoid while they can, the strictest set first.

    A node is often in one subnet of a larger private network, and reaches the others by its default
    route. Its DNS server may be in a second such network. A pool that the user has chosen is taken
    as it is.
    """
    if tuple(map(str, pools)) != DEFAULT_POOL:
        return []
    around_nodes = {
        str(item.range.supernet(new_prefix=_PROVIDER_PREFIX))
        for item in near
        if item.range.prefixlen > _PROVIDER_PREFIX
    }
    elsewhere = ipaddress.IPv4Network(DEFAULT_POOL[0]).address_exclude(PREFERRED_RANGE)
    return [around_nodes.union(map(str, elsewhere)), around_nodes]


def widest_overlap_hint(
    ranges: Iterable[HostSubnet], pools: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
) -> str:
    """Return the end of an error message that names the widest of `ranges` in `pools`, or ""."""
    found = [item for item in ranges if any(map(item.collides, pools))]
    return f". In the way: {min(found, key=lambda item: item.range.prefixlen)}" if found else ""


def reserved_subnet_indexes(view: View, node_pool: str) -> list[range]:
    """Return the numbers of the subnets in `node_pool` that no new node should get.

    Each of them overlaps with an overlay network, or with a network that a node has reported.
    """
    texts = {config.subnet for network in view.all(Network) for config in network.ipam.config}
    for node in view.all(Node):
        texts.update(str(item.range) for item in _networks(node) if not item.routed)
    found = (
        overlapping_node_subnets(node_pool, range) for range in _ranges(sorted(texts), len(texts))
    )
    return [numbers for numbers in found if numbers]


def host_subnets_changed(old: Object | None, new: Node) -> bool:
    """Whether the networks or routes of a node changed, so that blocked subnets may now be free."""
    if not isinstance(old, Node):
        return False
    before, now = old.description, new.description
    return (before.networks, before.routes) != (now.networks, now.routes)


def _ranges(texts: Iterable[str], most: int = RANGES_MAX) -> Iterator[ipaddress.IPv4Network]:
    for text in itertools.islice(texts, most):
        try:
            found = ipaddress.IPv4Network(text, strict=False)
        except ValueError:
            continue
        if found.prefixlen:
            yield found
