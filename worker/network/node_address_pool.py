"""Checks whether networks overlap with used parts of the cluster's node pool. Makes no I/O.

Each node uses a /22 of the pool. Users' networks can be in the unused parts. If possible, managers
then give no new node a subnet that overlaps with such a network.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Network
from typing import NamedTuple

from common.model.cluster import overlapping_node_subnets
from worker.network.ipam import Range, node_subnet


class NodeAddressPool(NamedTuple):
    # subnets of this node: the present one, and the one that it has outside a cluster
    own: tuple[IPv4Network, ...]
    pool: str = ""  # the cluster's node pool (an address range); "" outside a cluster
    others: Mapping[int, str] = {}  # number -> address of each other node

    def describe_overlap(self, subnet: Range) -> str:
        """Describe the used range that `subnet` overlaps with; "" if there is none."""
        for mine in self.own:
            if subnet.overlaps(mine):
                return f"{mine} of this node's containers"
        for number in overlapping_node_subnets(self.pool, subnet) if self.pool else ():
            if number == 0:
                return f"{node_subnet(self.pool, 0)} of the cluster's published ports"
            if number in self.others:
                node = f"the node {self.others[number]}"
                return f"{node_subnet(self.pool, number)} of the containers on {node}"
        return ""

    def overlap_warnings(
        self, own: Iterable[tuple[Range, str]], machine: Iterable[str]
    ) -> Iterator[str]:
        """Yield a sentence for each network that overlaps with a used part of the pool.

        `own`: the subnets of this node's networks, with the networks' names. `machine`: the ranges
        of all networks that this machine is in, including those in `own`.
        """
        mine = dict(own)
        for subnet, name in mine.items():
            if conflict := self.describe_overlap(subnet):
                yield (
                    f"network {name} of this node overlaps with {conflict}: its containers may not "
                    "reach that; remove the network, and choose another --subnet"
                )
        for range in map(IPv4Network, machine):
            conflict = self.describe_overlap(range)
            if conflict and not any(range.overlaps(subnet) for subnet in mine):
                yield (
                    f"{range}, a network of this machine, overlaps with {conflict}: it may not "
                    "reach that; make the cluster with another node_pool"
                )
