"""Gives each entry node its own conntrack zone on the nodes that run tasks.

An entry node is a node that a client has connected to. A client, such as a load balancer, can
connect to two nodes from the same source port. If both connections lead to the same task, their
packets have equal addresses and ports at the task's node. Only the MAC address of the entry node is
different. With a zone for each entry node, conntrack sees two connections, and gives the second one
another source port.

Connections that began without a zone must continue without one. `preserve_unzoned_flows` records
them before a table with zones replaces one without zones.
"""

import errno
from collections.abc import Iterable
from socket import AF_INET, AF_INET6

from worker.network.ipam import Range
from worker.network.loadbalancer.nft_maps import registers_needed
from worker.network.netlink import conntrack, expr, nft
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

# A connection without a conntrack zone is remembered for this many seconds after its last packet.
_KEPT_S = 24 * 3600


def zone_rules(table: str, mesh: str, subnets: Iterable[Range]) -> list[Message]:
    """Return rules for chain `guard` that give a conntrack zone to packets for `subnets`.

    Each packet gets the zone of the entry node, which has forwarded it to this node.
    """
    zone = [expr.ether_source_suffix(0), expr.set_ct_zone(0)]
    return [
        nft.add_rule(table, "guard", *expr.match_iifname(mesh), *expr.match_daddr(subnet), *zone)
        for subnet in subnets
    ]


def preserve_unzoned_flows(channel: NetlinkSocket, table: str, mesh: str) -> None:
    """Let existing connections continue without a conntrack zone if `table` sets no zones yet.

    Call this before a table with zones replaces `table`. Raises NetlinkError.
    """
    if not _lacks_zones(channel, table):
        return
    ipv6 = isinstance(table, nft.Ip6TableName)
    # The rules of the new table record each connection that sends a packet from now on. `flows`
    # below adds the connections that are silent at the moment.
    try:
        nft.send_transaction(channel, _unzoned_table(_name(table), mesh))
    except NetlinkError as error:
        if error.errno != errno.EOPNOTSUPP:  # EOPNOTSUPP: the kernel does not support zones
            raise
        return
    flows = conntrack.clients_without_zone(channel, AF_INET6 if ipv6 else AF_INET)
    elements = [nft.Element(address + port + b"\0\0", None) for address, port in flows]
    nft.send_transaction(channel, nft.add_elements(_name(table), "flows", elements))


def remove_unzoned_table(channel: NetlinkSocket, table: str) -> None:
    """Remove the nftables table that `preserve_unzoned_flows` created, if there is one."""
    nft.delete_table_if_exists(channel, _name(table))


def _name(table: str) -> str:
    return type(table)(f"{table}-unzoned")


def _lacks_zones(channel: NetlinkSocket, table: str) -> bool:
    """Whether `table` exists in the kernel and lists other nodes, but sets no zones."""
    try:
        nodes = nft.parse_elements(channel.dump(nft.get_elements(table, "nodes")))
        rules = channel.dump(nft.get_rules(table))
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return bool(nodes) and not any(map(expr.rule_sets_ct_zone, rules))


def _unzoned_table(table: str, mesh: str) -> list[Message]:
    """Return the netlink messages that create the nftables table for `preserve_unzoned_flows`.

    The table remembers connections that began without a conntrack zone, so that they continue
    without one. It has a set of clients' addresses and ports. Each packet refreshes the entry of
    its client. A rule sets zone 0 for packets of these clients. It comes before the rules that set
    other zones, and only the first zone that is set counts.
    """
    ipv6 = isinstance(table, nft.Ip6TableName)
    address = (nft.IPV6_ADDR, 16) if ipv6 else (nft.IPV4_ADDR, 4)
    source = expr.ip6_source(0) if ipv6 else expr.ip_source(0)
    client = [source, expr.source_port(registers_needed([address]))]
    no_zone, incoming = expr.load_immediate(0, bytes(2)), expr.match_iifname(mesh)
    return [
        *nft.recreate_table(table),
        nft.add_expiring_set(table, "flows", [address, (nft.SERVICE, 2)], _KEPT_S),
        nft.add_base_chain(table, "spare", "filter", nft.PREROUTING, nft.RAW - 1),
        nft.add_rule(
            table,
            "spare",
            *incoming,
            *client,
            expr.lookup_set("flows", 0),
            no_zone,
            expr.set_ct_zone(0),
        ),
        nft.add_base_chain(table, "note", "filter", nft.PREROUTING, nft.MANGLE),
        nft.add_rule(
            table,
            "note",
            *incoming,
            expr.load_ct(expr.CT_DIRECTION, 0),
            expr.compare(0, b"\0"),
            expr.ct_zone(0),
            expr.compare(0, bytes(2)),
            *client,
            expr.update_set("flows", 0),
        ),
    ]
