"""Keeps containers apart that share the node's bridge, but no network. Does no I/O.

Containers on overlays have a link to the node's bridge only for published ports and for the way
out. Frames between such links never pass the node's firewall, so the rules are in the sandboxes,
where only a container with `NET_ADMIN` can change them. They compare MAC addresses, because a
container with `NET_RAW`, which is the default, can write any frame.

What the node routes is checked by `ingress/filter_rules.py`.
"""

from collections.abc import Iterable
from ipaddress import IPv4Interface, IPv4Network, ip_interface

from common.model import proxy_network
from worker.network.model import ISOLATED
from worker.network.netlink import expr, nft, rtnl
from worker.network.netlink.codec import Message
from worker.network.sandbox.sandbox import Endpoint, SandboxRecord

LINK_TABLE = nft.NetdevTableName("shoal-link")
FORWARD_TABLE = "shoal-forward"

_DROP = expr.verdict(nft.DROP)
_FORWARDING = ("net.ipv4.ip_forward", "net.ipv4.conf.all.forwarding")


def is_isolated(record: SandboxRecord, endpoint: Endpoint) -> bool:
    """Whether `endpoint`, on the node's bridge, may exchange frames with the node only.

    That is so unless the container is on the network `bridge`, as users see it, and has not asked
    for isolation.
    """
    if any(ISOLATED in item.options for item in record.spec.attachments):
        return True
    return all(shown.name != endpoint.name for shown in record.sandbox.interfaces)


def frame_filter_rules(record: SandboxRecord, node_mac: str, *, egress: bool) -> list[Message]:
    """Return the content of `LINK_TABLE`. `egress`: whether the kernel can check sent frames."""
    return [*_bridge_rules(record, node_mac, egress=egress), *_route_rules(record, egress=egress)]


def _route_rules(record: SandboxRecord, *, egress: bool) -> list[Message]:
    """On the proxy's network, a task hears only proxies, and sends only under its own addresses."""
    endpoint = next(
        (one for one in record.legs if one.network_id == proxy_network.NETWORK_ID), None
    )
    if endpoint is None:
        return []
    if endpoint.mac.startswith(proxy_network.PROXY_MAC):
        return _proxy_rules(endpoint)
    proxy = bytes.fromhex(proxy_network.PROXY_MAC.replace(":", ""))
    mac, address = rtnl.mac_bytes(endpoint.mac), IPv4Interface(endpoint.address).ip.packed

    def chain(name: str, hook: int, *allowed: list[bytes]) -> list[Message]:
        return [
            nft.add_base_chain(LINK_TABLE, name, "filter", hook, nft.FILTER, endpoint.name),
            *(nft.add_rule(LINK_TABLE, name, *one, expr.verdict(nft.ACCEPT)) for one in allowed),
            nft.add_rule(LINK_TABLE, name, _DROP),
        ]

    found = chain("from-proxy", nft.INGRESS, expr.match_frame_bytes(6, proxy))
    if egress:
        # After the source MAC comes the type of the frame: IPv4 or ARP.
        ip = [*expr.match_frame_bytes(6, mac + b"\x08\x00"), *expr.match_packet_bytes(12, address)]
        arp = [
            *expr.match_frame_bytes(6, mac + b"\x08\x06"),
            *expr.match_packet_bytes(8, mac + address),
        ]
        found += chain("to-proxy", nft.EGRESS, ip, arp)
    return found


def _proxy_rules(endpoint: Endpoint) -> list[Message]:
    """A proxy takes no requests from its network, or it would be a way out of internal networks."""
    name = "from-tasks"
    return [
        nft.add_base_chain(LINK_TABLE, name, "filter", nft.INGRESS, nft.FILTER, endpoint.name),
        *(
            nft.add_rule(LINK_TABLE, name, *expr.match_dport("tcp", at), _DROP)
            for at in proxy_network.PORTS
        ),
    ]


def _bridge_rules(record: SandboxRecord, node_mac: str, *, egress: bool) -> list[Message]:
    endpoint = record.node_bridge_endpoint
    if endpoint is None:
        return []
    node = rtnl.mac_bytes(node_mac)

    def chain(name: str, hook: int, *condition: bytes) -> list[Message]:
        return [
            nft.add_base_chain(LINK_TABLE, name, "filter", hook, nft.FILTER, endpoint.name),
            nft.add_rule(LINK_TABLE, name, *condition, _DROP),
        ]

    if not is_isolated(record, endpoint):
        poses_as_node = expr.ether_source(0), expr.compare(0, node)
        return chain("out", nft.EGRESS, *poses_as_node) if egress else []
    other = expr.compare(0, node, unequal=True)
    sent = chain("out", nft.EGRESS, expr.ether_destination(0), other) if egress else []
    return [*chain("in", nft.INGRESS, expr.ether_source(0), other), *sent]


def no_forwarding_rules(record: SandboxRecord) -> list[Message]:
    """Return the content of `FORWARD_TABLE`: a container is no router between its networks.

    A new namespace inherits `ip_forward` from the machine. The rule is left out if the user has set
    it. It spares tunnels, and what the container redirects on purpose.
    """
    if len(record.legs) < 2 or any(name in record.spec.sysctls for name in _FORWARDING):
        return []
    if not record.table_layouts:
        return []
    passing = (
        *expr.match_iif_oif_prefix("eth"),
        *expr.match_ct_flag(expr.CT_STATUS, expr.STATUS_DNAT, unset=True),
    )
    return [
        nft.add_base_chain(FORWARD_TABLE, "fwd", "filter", nft.FORWARD, nft.FILTER),
        nft.add_rule(FORWARD_TABLE, "fwd", *passing, _DROP),
    ]


def routes_and_neighbours(
    record: SandboxRecord, node_mac: str, subnets: Iterable[IPv4Network]
) -> list[Message]:
    """Return the neighbours and routes that the sandbox needs with these rules.

    An isolated sandbox cannot send the broadcast that asks for its gateway. The others reach each
    other directly, also in those `subnets` of the bridge that are older than the node's membership.
    """
    endpoint = record.node_bridge_endpoint
    if endpoint is None:
        return []
    if is_isolated(record, endpoint):
        own = (ip_interface(text) for text in (endpoint.address, endpoint.address6) if text)
        return [
            rtnl.neighbour_message(endpoint.ifindex, str(one.network[1]), node_mac) for one in own
        ]
    home = IPv4Interface(endpoint.address).network
    return [rtnl.route_message(subnet, endpoint.ifindex) for subnet in subnets if subnet != home]
