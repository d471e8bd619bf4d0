"""Creates the rules of the node's nftables table that keep strangers out. Does no I/O.

Chain `guard` sees every packet, before conntrack. Chain `first` sees only those that belong to no
connection yet, so its rules cost nothing later.
"""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from common.model.cluster import ingress_address
from worker.network.ipam import Range, gateway
from worker.network.loadbalancer.nft_maps import BY_PORT, BY_PORT6, TableLayout
from worker.network.netlink import expr, nft
from worker.network.netlink.codec import Message

MESH_VNI = 1  # VNI for published ports; smaller than those that managers assign to overlays

_ACCEPT, _DROP = expr.verdict(nft.ACCEPT), expr.verdict(nft.DROP)
# The set `refused` has this many senders at most, each for this many seconds after its last packet.
_REFUSED_MAX, _REFUSED_S = 16, 30
_LOOPBACK = IPv4Network("127.0.0.0/8")
_LINK_LOCAL6 = IPv6Network("fe80::/10")


class TableAndLinkNames(NamedTuple):
    """Names of the nftables table, and of the network interfaces that its rules mention.

    `bridge`: the node's interface to its sandboxes. `mesh`: the VXLAN for published ports. Their
    names begin with that of the table. If `table` is an `nft.Ip6TableName`, the table is for IPv6.
    """

    table: str
    bridge: str
    mesh: str
    loopback: bool = True  # whether published ports answer at loopback addresses
    # links that only pass on packets; packets from them to the node itself are dropped
    closed: tuple[str, ...] = ()

    @property
    def layout(self) -> TableLayout:
        return BY_PORT6 if isinstance(self.table, nft.Ip6TableName) else BY_PORT


def block_direct_access_rules(
    names: TableAndLinkNames, subnets: Sequence[Range], pool: Range | None
) -> list[Message]:
    """Return rules that drop packets to the addresses of containers, unless a node sends them.

    Another machine can send such packets if it adds a route, and a container has one. Requests to
    published ports still have the node's address at this point, so they pass.
    """
    own = [subnet for subnet in subnets if pool is None or subnet.network_address not in pool]
    table, links = names.table, str(names.table)
    from_machine = *expr.iifname_lacks_prefix(links), *expr.match_fib_oif_prefix(links), _DROP
    onwards = *expr.match_fib_oif_prefix(links), *expr.match_remote_daddr(), _DROP
    found = []
    for one in (*own, *filter(None, [pool])):
        found += [
            nft.add_rule(table, "guard", *expr.match_daddr(one), *from_machine),
            nft.add_rule(
                table, "first", *expr.match_daddr(one), *expr.match_iifname(names.bridge), *onwards
            ),
        ]
    return found


def block_gateway_rules(
    names: TableAndLinkNames, subnets: Sequence[Range], pool: Range | None
) -> list[Message]:
    """Return rules that keep other machines from the addresses that the node has for containers.

    The set `inside` has the other links from which they can be reached. If the machine has such an
    address on a real network, too, it stays reachable there.
    """
    own = [ip_network(subnet[1]) for subnet in subnets]
    if isinstance(pool, IPv4Network):
        own.append(ip_network(ingress_address(str(pool)).ip))
    outside = *expr.iifname_lacks_prefix(names.table), *expr.iifname_not_in_set("inside")
    hidden = *outside, *(() if names.layout.is_ipv6 else expr.daddr_not_on_iif()), _DROP
    return [nft.add_rule(names.table, "first", *expr.match_daddr(one), *hidden) for one in own]


def anti_spoofing_rules(names: TableAndLinkNames, subnets: Sequence[Range]) -> list[Message]:
    """Return rules that drop packets from sandboxes and other nodes if their addresses are wrong.

    A sandbox may use only sources that the node routes to it. The kernel has checks for that, but
    they cost two more look-ups in routing tables for each packet. So `accept_local` switches them
    off, and these rules replace them. Only the machine itself may use loopback addresses, but
    because of `route_localnet`, the kernel also routes such packets from elsewhere.
    """
    table, inside = names.table, expr.match_iifname(names.bridge)
    if isinstance(table, nft.Ip6TableName):
        foreign = match_spoofed_source(names.bridge, subnets, ipv6=True)
        return [nft.add_rule(table, "first", *foreign, _DROP)] if subnets else []
    gateways = [IPv4Network(gateway(one)) for one in subnets if isinstance(one, IPv4Network)]
    routed = (names.bridge, names.mesh)
    rules = [
        *([*expr.match_daddr(_LOOPBACK), *expr.match_iifname(link), _DROP] for link in routed),
        # If bridge-nf-call-iptables is 1, packets pass these chains twice: on the bridge, and when
        # they reach the node's interface. Their addresses must not be translated the first time.
        *([*expr.match_iifname(link), expr.notrack()] for link in names.closed),
        *([expr.ip_source(0), expr.compare(0, one[0].packed), *inside, _DROP] for one in gateways),
        [*match_spoofed_source(names.bridge, subnets, ipv6=False), _DROP],
    ]
    return [nft.add_rule(table, "guard", *rule) for rule in rules]


def match_spoofed_source(link: str, subnets: Sequence[Range], *, ipv6: bool) -> list[bytes]:
    """Return the condition that a packet from `link` has a source that is not routed there."""
    own = (*subnets, _LINK_LOCAL6) if ipv6 else subnets
    elsewhere = [part for subnet in own for part in expr.match_saddr(subnet, unequal=True)]
    return [*expr.match_iifname(link), *elsewhere, *expr.reply_not_routed_via(link)]


def vxlan_port_rules(
    names: TableAndLinkNames, port: int, sources: Sequence[IPv4Network] = ()
) -> list[Message]:
    """Return the rules for the UDP port of the overlays: only nodes may use the VNIs in `vnis`.

    Packets from `sources` count as those of nodes: a router between them may replace addresses.

    These packets are excluded from conntrack: each connection inside an overlay has its own outer
    source port, and would need one more entry on both nodes. So no container's packet to this port
    gets the node's address as its source, either. But the answer to a container's packet *from*
    this port would: it would go to the port of the container's node, with any content.
    """
    table, packet = names.table, expr.match_dport("udp", port)
    from_node = expr.ip_source(0), expr.lookup_map("vteps", 0, 0)
    admitted = [expr.match_saddr(source) for source in sources]
    ours = expr.load_vni(0), expr.lookup_set("vnis", 0)
    return [
        nft.add_chain(table, "vxlan"),
        nft.add_expiring_set(table, "refused", [(nft.IPV4_ADDR, 4)], _REFUSED_S, _REFUSED_MAX),
        nft.add_rule(table, "vxlan", *from_node, _ACCEPT),
        nft.add_rule(table, "vxlan", *expr.match_iifname(names.bridge), _DROP),
        # The machine may be a router for others, and may share the port with Docker.
        nft.add_rule(table, "vxlan", *expr.match_remote_daddr(), _ACCEPT),
        *(nft.add_rule(table, "vxlan", *source, _ACCEPT) for source in admitted),
        # This is a rule of its own, because it ends early if the set is full.
        nft.add_rule(table, "vxlan", *ours, expr.ip_source(0), expr.update_set("refused", 0)),
        nft.add_rule(table, "vxlan", *ours, expr.counter(), _DROP),
        nft.add_rule(table, "guard", *packet, expr.notrack(), expr.goto("vxlan")),
        *(
            nft.add_rule(table, "first", *expr.match_udp_sport(port), *source, _DROP)
            for source in (from_node, *admitted)
        ),
        nft.add_base_chain(table, "going", "filter", nft.OUTPUT, nft.RAW),
        nft.add_rule(table, "going", *packet, expr.notrack()),
    ]


def encode_vni_key(vni: int) -> bytes:
    """Return the element of the set `vnis` for a VNI."""
    return (vni << 8).to_bytes(4, "big")
