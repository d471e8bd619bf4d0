"""Lists address ranges that container networks cannot use, because they have another purpose."""

from ipaddress import IPv4Network, IPv6Network, ip_network

_PURPOSES = {
    ip_network("0.0.0.0/8"): "hosts without an address",
    ip_network("127.0.0.0/8"): "loopback",
    ip_network("224.0.0.0/4"): "multicast",
    ip_network("::/127"): "loopback",
    ip_network("ff00::/8"): "multicast",
}


def describe_overlap(subnet: IPv4Network | IPv6Network) -> str:
    """Return a text with the reserved range that overlaps with `subnet`, or "" if none does."""
    for taken, purpose in _PURPOSES.items():
        if subnet.overlaps(taken):
            return f"{taken}, which is for {purpose}"
    return ""
