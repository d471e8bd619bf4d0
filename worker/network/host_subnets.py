"""Lists the networks that this machine is in or has a route to. Makes no I/O.

The managers get this list, so that they choose other subnets for overlays.
"""

from collections.abc import Collection, Iterable
from ipaddress import IPv4Network, IPv6Network, collapse_addresses
from typing import NamedTuple

from worker.network.netlink.rtnl import Address, Route

# maximum number of networks of each kind to report, because a router may have a million routes
RANGES_MAX = 64
ADDRESSES_MAX = 16
_PREFIX_MIN = 8  # wider ranges, such as 0.0.0.0/1 and 128.0.0.0/1, are the default route of a VPN


class HostSubnets(NamedTuple):
    networks: tuple[str, ...] = ()  # networks in which the machine has an address
    routes: tuple[str, ...] = ()  # other networks that the machine has a route to
    ipv6: tuple[str, ...] = ()  # IPv6 addresses of the machine, without link-local ones and ::1
    ipv4: tuple[str, ...] = ()  # the same for IPv4


def find_host_subnets(
    routes: Iterable[Route], own: Collection[int], addresses: Iterable[Address] = ()
) -> HostSubnets:
    """Return the destinations of the IPv4 `routes`, and the global ones of `addresses`.

    Default routes are left out, and so are the routes and addresses of the interfaces `own`, which
    belong to Shoal.
    """
    # A kernel without IPv6 answers the request for these addresses with those of IPv4 again.
    found = dict.fromkeys(one.interface.ip for one in addresses if one.index not in own)
    global_ = [ip for ip in found if not (ip.is_link_local or ip.is_loopback)]
    told = [
        route
        for route in routes
        if route.unicast and route.destination.prefixlen >= _PREFIX_MIN and route.index not in own
    ]
    return HostSubnets(
        _widest(route.destination for route in told if route.is_kernel_route),
        _widest(route.destination for route in told if not route.is_kernel_route),
        tuple(sorted(str(ip) for ip in global_ if ip.version == 6)[:ADDRESSES_MAX]),
        # The kernel lists the machine's real interfaces before the bridges of other programs.
        tuple(sorted([str(ip) for ip in global_ if ip.version == 4][:ADDRESSES_MAX])),
    )


def _widest(found: Iterable[IPv4Network | IPv6Network]) -> tuple[str, ...]:
    ipv4 = (range for range in found if isinstance(range, IPv4Network))
    ranges = sorted(collapse_addresses(ipv4), key=lambda item: (item.prefixlen, item))
    return tuple(map(str, ranges[:RANGES_MAX]))
