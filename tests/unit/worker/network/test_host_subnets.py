"""Tests which of a machine's routes the managers get."""

from ipaddress import IPv4Interface, IPv4Network, IPv6Interface

from worker.network.host_subnets import RANGES_MAX, HostSubnets, find_host_subnets
from worker.network.netlink.rtnl import Address, Route


def route(destination: str, index: int = 2, *, unicast: bool = True, kernel: bool = False) -> Route:
    return Route(IPv4Network(destination), index, unicast, 2 if kernel else 4)


def test_managers_get_no_default_routes_own_links_or_nested_ranges() -> None:
    found = find_host_subnets(
        (
            route("0.0.0.0/0"),
            route("10.77.0.0/24", kernel=True),
            route("10.77.0.1/32", unicast=False, kernel=True),
            route("10.192.4.0/22", 7, kernel=True),
            route("172.16.0.0/12"),
            route("172.16.5.0/24"),
        ),
        {7},
        [
            Address(index, IPv6Interface(text))
            for index, text in (
                (1, "::1/128"),
                (2, "fe80::5/64"),
                (2, "2001:db8::5/64"),
                (7, "fd00::1/64"),
            )
        ],
    )
    assert found == HostSubnets(("10.77.0.0/24",), ("172.16.0.0/12",), ("2001:db8::5",))


def test_with_too_many_routes_managers_get_the_widest() -> None:
    many = [route(f"10.{number // 128}.{number % 128 * 2}.0/24") for number in range(1000)]
    reported = find_host_subnets((*many, route("172.16.0.0/12")), own=()).routes
    assert len(reported) == RANGES_MAX
    assert reported[0] == "172.16.0.0/12"


def test_a_kernel_without_ipv6_has_no_ipv6_addresses() -> None:
    """Asked for them, it lists those of IPv4."""
    assert find_host_subnets((), (), [Address(2, IPv4Interface("192.0.2.5/24"))]).ipv6 == ()


def test_the_default_route_of_a_vpn_hides_no_other_routes() -> None:
    routes = map(route, ("0.0.0.0/1", "128.0.0.0/1", "10.0.1.0/24"))
    assert find_host_subnets(routes, ()).routes == ("10.0.1.0/24",)
