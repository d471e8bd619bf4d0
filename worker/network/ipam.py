"""Gives out the addresses of one subnet of this node.

Addresses are given out in ascending order. After the last address of the subnet, the search starts
again at the first. So an address that was given back is usually not used again soon, and packets
that are still on their way to a removed sandbox do not reach a new one.
"""

import functools
import hashlib
from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from itertools import chain

from common.errors import Forbidden, Invalid, Unavailable
from common.model.cluster import NODE_PREFIX

Address = IPv4Address | IPv6Address
Range = IPv4Network | IPv6Network

# addresses of the nodes inside the WireGuard tunnel; Shoal uses them for nothing else
TUNNELS = IPv4Network("100.64.0.0/10")


@functools.lru_cache(16)
def node_subnet(pool: str, index: int) -> IPv4Network:
    """Return the subnet (a /22) of node number `index` in `pool`. Raises Invalid.

    Negative numbers count from the end of the pool.
    """
    try:
        network = IPv4Network(pool)
    except ValueError as error:
        raise Invalid(f"node_pool {pool!r} is not an IPv4 network: {error}") from error
    size = 1 << (32 - NODE_PREFIX)
    count = network.num_addresses // size
    if not -count <= index < count:
        raise Invalid(f"node_pool {pool} has room for {count} nodes, not for number {index}")
    start = int(network.network_address) + (index % count) * size
    return IPv4Network((start, NODE_PREFIX))


def mac_from_ip(address: str) -> str:
    """Return the MAC address that Shoal derives from an IP address."""
    packed = ip_address(address).packed
    return "02:42:" + (packed if len(packed) == 4 else hashlib.sha256(packed).digest()[:4]).hex(":")


def gateway(subnet: IPv4Network) -> IPv4Address:
    """Return the node's own address in `subnet`, which is the first one."""
    return subnet.network_address + 1


def wireguard_address(index: int) -> IPv4Address:
    """Return the address of node `index` inside the WireGuard tunnel."""
    return TUNNELS.network_address + index


class Ipam:
    """Gives out the addresses of one subnet.

    `allocate` chooses only addresses in `within` (default: the whole subnet), and none of
    `reserved`.
    """

    def __init__(
        self,
        subnet: Range,
        taken: Collection[Address] = (),
        *,
        gateway_: Address | None = None,
        within: Range | None = None,
        reserved: Collection[Address] = (),
    ) -> None:
        self.subnet = subnet
        self.gateway = gateway_ or subnet.network_address + 1
        self._within = within or subnet
        self._reserved = {self.gateway, *reserved}
        self._taken = {address for address in taken if address in subnet}
        mine = [address for address in self._taken if address in self._within]
        self._next = max(map(int, mine), default=0) + 1

    def allocate(self) -> Address:
        """Return a free address, and mark it as used. Raises Unavailable if there is none."""
        first = max(int(self.subnet.network_address) + 1, int(self._within.network_address))
        last = min(int(self.subnet.broadcast_address) - 1, int(self._within.broadcast_address))
        start = self._next if first <= self._next <= last else first
        for number in chain(range(start, last + 1), range(first, start)):
            address = type(self.gateway)(number)
            if address not in self._taken and address not in self._reserved:
                self._taken.add(address)
                self._next = number + 1
                return address
        kept = sum(first <= int(address) <= last for address in self._reserved)
        raise Unavailable(
            f"all {last - first + 1 - kept} addresses of {self._within} on this node are in use"
        )

    def claim(self, address: Address) -> Address:
        """Mark `address`, which the user chose, as used.

        Raises Invalid if the subnet does not have this address, or Forbidden if it is in use.
        """
        edges = (self.subnet.network_address, self.subnet.broadcast_address)
        if address not in self.subnet or address in edges:
            raise Invalid(
                f"Invalid address {address}: it does not belong to any of this network's subnets "
                f"({self.subnet})"
            )
        if address in self._taken or address in self._reserved:
            raise Forbidden(f"Address already in use: {address}")
        self._taken.add(address)
        return address

    def mark_used(self, address: Address) -> None:
        """Mark `address` as used by an existing sandbox."""
        self._taken.add(address)
        if address in self._within:
            self._next = max(self._next, int(address) + 1)

    def release(self, address: Address) -> None:
        self._taken.discard(address)

    @property
    def used(self) -> int:
        return len(self._taken)
