"""Writes the nftables table for the bridges that users created on this node.

The table isolates the bridges from each other, and gives containers access to other networks. The
node's own table (`ingress/nat_table.py`) redirects requests to published ports, and this table
accepts them. All other new connections from other bridges are dropped, and also those from other
machines, unless the user opened the bridge to them.

Chain `fwd` accepts packets of established connections. Then it checks packets that leave an
internal network, packets to a bridge, and packets from a bridge to the node's own network or to the
VXLAN for published ports. It ignores all other packets.
"""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

from worker.network.ingress.filter_rules import match_spoofed_source
from worker.network.netlink import expr, nft
from worker.network.netlink.codec import Message

_FOLLOWS = 2 | 4  # connection states established and related


class BridgeFirewallSpec(NamedTuple):
    """The properties of a bridge that its firewall rules depend on."""

    link: str
    subnet: IPv4Network | IPv6Network | None  # None: it lacks the table's IP version
    internal: bool = False
    talk: bool = True
    masquerade: bool = True
    is_open: bool = False


def ruleset(table: str, bridges: Sequence[BridgeFirewallSpec], own: Sequence[str]) -> list[Message]:
    """Return the netlink messages that fill the whole nftables table.

    `table` and the subnets of `bridges` have the same IP version. `own`: the interface of the
    node's own network, and the VXLAN for published ports. Containers on users' bridges reach the
    containers behind these two interfaces only through published ports.
    """
    return [
        *(nft.add_map(table, name, [(nft.IFNAME, 16)], [(nft.VERDICT, 16)]) for name in _MAPS),
        *(() if isinstance(table, nft.Ip6TableName) else _guard(table, bridges)),
        *_no_forgery(table, bridges),
        *_chains(table, bridges, own),
        nft.add_base_chain(table, "fwd", "filter", nft.FORWARD, nft.FILTER),
        nft.add_rule(
            table, "fwd", *expr.match_ct_flag(expr.CT_STATE, _FOLLOWS), expr.verdict(nft.ACCEPT)
        ),
        nft.add_rule(table, "fwd", expr.load_meta(6, 0), expr.lookup_verdict("sealed", 0)),
        nft.add_rule(table, "fwd", expr.load_meta(7, 0), expr.lookup_verdict("to", 0)),
        nft.add_rule(table, "fwd", expr.load_meta(6, 0), expr.lookup_verdict("from", 0)),
        *_elements(table, bridges),
        nft.add_base_chain(table, "post", "nat", nft.POSTROUTING, nft.SRCNAT),
        *(rule for bridge in bridges for rule in _leave(table, bridge, own)),
    ]


_MAPS = ("sealed", "to", "from")


def _guard(table: str, bridges: Sequence[BridgeFirewallSpec]) -> list[Message]:
    """Return rules that drop packets from bridges to loopback addresses.

    Because of `route_localnet`, the kernel routes such packets, but only the machine itself may use
    these addresses.
    """
    loopback = [
        expr.ip_destination(0),
        expr.bitwise_and(0, b"\xff\0\0\0"),
        expr.compare(0, b"\x7f\0\0\0"),
    ]
    return [
        nft.add_base_chain(table, "guard", "filter", nft.PREROUTING, nft.RAW),
        *(
            nft.add_rule(
                table, "guard", *expr.match_iifname(bridge.link), *loopback, expr.verdict(nft.DROP)
            )
            for bridge in bridges
        ),
    ]


def _no_forgery(table: str, bridges: Sequence[BridgeFirewallSpec]) -> list[Message]:
    """Return rules that drop packets with a forged source, unless they stay on their bridge."""
    ipv6 = isinstance(table, nft.Ip6TableName)
    follows = *expr.match_ct_flag(expr.CT_STATE, _FOLLOWS), expr.verdict(nft.ACCEPT)
    # The node receives broadcasts, too, also at the overlays' port, which trusts their source.
    not_dhcp = [] if ipv6 else expr.match_saddr(IPv4Network("0.0.0.0/32"), unequal=True)
    groups = [[*not_dhcp, *group] for group in expr.match_non_unicast_udp()]
    return [
        nft.add_base_chain(table, "sources", "filter", nft.PREROUTING, nft.MANGLE),
        nft.add_rule(table, "sources", *follows),
        *(
            nft.add_rule(
                table,
                "sources",
                *match_spoofed_source(
                    bridge.link, [bridge.subnet] if bridge.subnet else [], ipv6=ipv6
                ),
                *where,
                expr.verdict(nft.DROP),
            )
            for bridge in bridges
            for where in (
                expr.match_local_address(),
                [*expr.match_remote_daddr(), *expr.not_routed_via(bridge.link)],
                *groups,
            )
        ),
    ]


def _chains(table: str, bridges: Sequence[BridgeFirewallSpec], own: Sequence[str]) -> list[Message]:
    translated = expr.match_ct_flag(expr.CT_STATUS, expr.STATUS_DNAT)
    accept, drop = expr.verdict(nft.ACCEPT), expr.verdict(nft.DROP)
    found = [
        nft.add_chain(table, "away"),
        nft.add_rule(table, "away", *translated, accept),
        *(nft.add_rule(table, "away", *expr.match_oifname(name), drop) for name in own),
    ]
    for bridge in bridges:
        to, sealed = f"to-{bridge.link}", f"sealed-{bridge.link}"
        found.append(nft.add_chain(table, to))
        if bridge.talk:
            found.append(nft.add_rule(table, to, *expr.match_iifname(bridge.link), accept))
        if bridge.internal:
            found.append(nft.add_chain(table, sealed))
            if bridge.talk:
                found.append(nft.add_rule(table, sealed, *expr.match_oifname(bridge.link), accept))
            found.append(nft.add_rule(table, sealed, drop))
        else:
            found.append(nft.add_rule(table, to, *translated, accept))
        if bridge.is_open:  # open to other machines, but not to more containers of this one
            near = {*own, *(other.link for other in bridges)}
            found += (
                nft.add_rule(table, to, *expr.match_iifname(link), drop) for link in sorted(near)
            )
            found.append(nft.add_rule(table, to, accept))
        found.append(nft.add_rule(table, to, drop))
    return found


def _elements(table: str, bridges: Sequence[BridgeFirewallSpec]) -> list[Message]:
    def entries(prefix: str, wanted: Sequence[BridgeFirewallSpec]) -> list[nft.Element]:
        return [nft.Element(_name(one.link), f"{prefix}-{one.link}") for one in wanted]

    sealed = [bridge for bridge in bridges if bridge.internal]
    return [
        *nft.add_elements(table, "sealed", entries("sealed", sealed)),
        *nft.add_elements(table, "to", entries("to", bridges)),
        *nft.add_elements(
            table, "from", [nft.Element(_name(bridge.link), "away") for bridge in bridges]
        ),
    ]


def _leave(table: str, bridge: BridgeFirewallSpec, own: Sequence[str]) -> list[Message]:
    """Return rules that replace the source address of packets if replies would get lost.

    Redirected packets to the bridge get the bridge's address if they come from the same bridge or
    from this node. Packets from the bridge to other networks get the node's address, unless the
    user switched this off. Packets to the VXLAN for published ports keep their source address.
    """
    translated = expr.match_ct_flag(expr.CT_STATUS, expr.STATUS_DNAT)
    to_bridge, masquerade = expr.match_oifname(bridge.link), expr.masquerade()
    found = [
        nft.add_rule(
            table, "post", *translated, *expr.match_iifname(bridge.link), *to_bridge, masquerade
        ),
        nft.add_rule(
            table,
            "post",
            *translated,
            *expr.match_local_address(source=True),
            *to_bridge,
            masquerade,
        ),
    ]
    if bridge.subnet is None:
        return found
    inside = expr.match_saddr(bridge.subnet)
    # If bridge-nf-call-iptables is 1, packets from the same bridge have no incoming link here.
    found.append(nft.add_rule(table, "post", *translated, *inside, *to_bridge, masquerade))
    if bridge.masquerade:
        elsewhere = [
            part
            for name in (bridge.link, *own[1:])
            for part in expr.match_oifname(name, unequal=True)
        ]
        found.append(nft.add_rule(table, "post", *inside, *elsewhere, masquerade))
    return found


def _name(link: str) -> bytes:
    return link.encode().ljust(16, b"\0")
