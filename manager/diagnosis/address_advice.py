"""Says whether a node's address explains why overlay traffic does not get to it."""

import contextlib
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from common.model.node import Node
from common.model.remedy import Words, shell_command
from manager.queries.nodes import hostname_or_id

SETTINGS = "/etc/shoal/shoald.toml"
RESTART = shell_command("systemctl", "restart", "shoald")


class AddressFault(NamedTuple):
    text: str
    reason: str
    remedy: Words


def find_address_fault(node: Node, peer: Node, port: int) -> AddressFault | None:
    """Return what is wrong with the address of `node`, given that `peer` does not reach it."""
    name, address = hostname_or_id(node), node.status.addr
    own = node.description.addresses4
    if address not in own:  # the user has chosen it for 1:1 NAT
        return None
    is_duplicate = address in peer.description.addresses4
    if not is_duplicate and _is_neighbour(address, peer):
        return None
    unique = [one for one in own if one not in peer.description.addresses4]
    better = next((one for one in unique if _is_neighbour(one, peer)), "")
    source = node.checks.connects_from if node.checks else ""
    if source and source not in own and not ip_address(source).is_loopback:
        return AddressFault(
            f"{name} is behind NAT",
            f"{name} advertises {address}, but its connection comes from {source}",
            f"connect the machines by a VPN, and set advertise_addr in {SETTINGS} to its "
            f"interface. Or forward {port}/udp from {source} to {name}, and set advertise_addr and "
            f'data_path_addr there to "{source}". Then run there: ' + RESTART,
        )
    if not (is_duplicate or better):
        return None
    other = hostname_or_id(peer)
    why = f"which {other} has, too" if is_duplicate else f"but shares a network with {other}"
    is_advertised = node.listener.partition(":")[0] in ("", address)
    setting = "advertise_addr" if is_advertised else "data_path_addr"
    return AddressFault(
        f"{name} uses the wrong interface",
        f"{name} advertises {address}, {why}" + ("" if is_duplicate else f" at {better}"),
        f'add {setting} = "{better or "ADDRESS"}" to {SETTINGS} on {name} and run there: '
        + RESTART,
    )


def _is_neighbour(address: str, peer: Node) -> bool:
    """Whether `address` is in the subnet from which `peer` sends its overlay traffic."""
    with contextlib.suppress(ValueError):  # the texts come from the nodes
        ends = ip_address(address), ip_address(peer.status.addr)
        networks = map(ip_network, peer.description.networks)
        return any(ends[0] in network and ends[1] in network for network in networks)
    return False
