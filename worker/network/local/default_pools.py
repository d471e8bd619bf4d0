"""Chooses subnets for networks of this node from Docker's default ranges. Makes no I/O."""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network

from common.errors import Forbidden
from worker.network.ipam import Range

_POOLS = ((IPv4Network("172.16.0.0/12"), 16), (IPv4Network("192.168.0.0/16"), 20))


def candidate_subnets() -> Iterator[IPv4Network]:
    """Yield 172.17.0.0/16 to 172.31.0.0/16, then 192.168.0.0/20, 192.168.16.0/20 and so on."""
    for pool, size in _POOLS:
        for subnet in pool.subnets(new_prefix=size):
            if subnet.network_address != IPv4Network("172.16.0.0/16").network_address:
                yield subnet


def choose_free_subnet(taken: Iterable[Range]) -> IPv4Network:
    """Return the first of the `candidate_subnets` that overlaps with none of `taken`.

    Raises Forbidden if there is none.
    """
    busy = list(taken)
    for subnet in candidate_subnets():
        if not any(subnet.overlaps(other) for other in busy):
            return subnet
    raise Forbidden(
        "could not find an available, non-overlapping IPv4 address pool among the defaults to "
        "assign to the network: choose one with --subnet"
    )
