"""Sends answers back through the gateway, even to addresses in an overlay's subnet. Does no I/O.

Tasks see the real address of a client, which may be in an office that has the same subnet as one of
their overlays. Requests to published ports come to the address on the gateway's link, and the
sandbox never uses that address on an overlay. So it tells the answers apart, without marks.
"""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple, Protocol

from worker.network.ipam import Range
from worker.network.loadbalancer.nft_maps import BY_ADDRESS, BY_ADDRESS6, TableLayout
from worker.network.netlink import expr, nft, routing_rules, rtnl
from worker.network.netlink.codec import Message
from worker.network.sandbox.nft_rules import table_name

_PRIORITY = 32000  # of the routing rule: before the main table, and after those of VPN programs
_ROUTES = 21320  # number of the routing table


class Link(Protocol):
    """What is needed of a sandbox's `Endpoint`."""

    @property
    def name(self) -> str: ...
    @property
    def ifindex(self) -> int: ...
    @property
    def default_routes(self) -> list[tuple[str, str]]: ...
    @property
    def overlay_subnets(self) -> list[Range]: ...


class ReturnPath(NamedTuple):
    """For one IP version: packets from `address` to `subnets` go to `gateway`."""

    name: str
    link: int
    address: IPv4Address | IPv6Address
    gateway: IPv4Address | IPv6Address
    subnets: list[Range]

    @property
    def table_layout(self) -> TableLayout:
        return BY_ADDRESS6 if self.address.version == 6 else BY_ADDRESS

    def routing_messages(self) -> list[Message]:
        """Return the messages that replace the routing rule, if there is one, and set its routes.

        For other destinations, the main table still counts.
        """
        return [
            routing_rules.source_rule(self.address, _PRIORITY, _ROUTES, delete=True),
            routing_rules.source_rule(self.address, _PRIORITY, _ROUTES),
            *(
                rtnl.route_message(one, self.link, self.gateway, table=_ROUTES)
                for one in self.subnets
            ),
        ]

    def udp_snat_rules(self) -> list[Message]:
        """Return nftables rules that make UDP requests from `subnets` come from the gateway.

        Most UDP servers let the kernel choose the source of an answer by its destination. That
        would be the address on the overlay, which the routing rule does not match.
        """
        table = table_name(self.table_layout)
        udp = *expr.match_iifname(self.name), expr.load_l4proto(0), expr.compare(0, b"\x11")
        hide = (
            expr.load_immediate(0, self.gateway.packed),
            expr.snat(0, ipv6=self.table_layout.is_ipv6),
        )
        return [
            nft.add_base_chain(table, "back", "nat", nft.INPUT, nft.SRCNAT),
            *(
                nft.add_rule(table, "back", *udp, *expr.match_saddr(one), *hide)
                for one in self.subnets
            ),
        ]


def return_paths(links: Sequence[Link]) -> Iterator[ReturnPath]:
    """Yield one for each IP version in which a sandbox has both an overlay and a gateway."""
    overlays = [subnet for link in links for subnet in link.overlay_subnets]
    for link in links:
        for texts in link.default_routes:
            address, gateway = map(ip_address, texts)
            if subnets := [one for one in overlays if one.version == address.version]:
                yield ReturnPath(link.name, link.ifindex, address, gateway, subnets)
