"""Finds out whether proxies can connect to the routed ports of a task.

The kernel's list of sockets tells that, so the program sees no connection without a request.
"""

from collections.abc import Collection, Iterable
from ipaddress import IPv4Address
from pathlib import Path

from worker.agent import not_listening_status
from worker.network import proc_net_sockets
from worker.network.proc_net_sockets import SocketEntry
from worker.network.sandbox.nft_rules import RESOLVER
from worker.network.sandbox.proxy_dnat import redirect_proxy_traffic


def listen_addresses(servers: Iterable[SocketEntry], own: IPv4Address) -> dict[int, IPv4Address]:
    """Return for each port that proxies can use the address at which its server listens.

    That is `own` for a server that listens at all addresses.
    """
    found: dict[int, IPv4Address] = {}
    for address, port in ((one.address, one.port) for one in servers):
        if address.is_unspecified or address == own:
            found[port] = own
        elif isinstance(address, IPv4Address) and not address.is_loopback:
            found.setdefault(port, address)
    return found


def make_ports_reachable(pid: int, netns: str, own: IPv4Address, ports: Collection[int]) -> str:
    """Make `ports` of a container reachable at `own`. Return why one is not, or "".

    `pid` is the container's process, and `netns` the path of its network namespace. This function
    blocks.
    """
    try:
        servers = proc_net_sockets.listening_sockets(Path(f"/proc/{pid}/net"))
        found = listen_addresses(servers, own)
        elsewhere = {port: address for port, address in found.items() if address != own}
        if elsewhere.keys() & ports:
            redirect_proxy_traffic(netns, own, elsewhere)
    except OSError as error:
        return f"the node cannot open the routed ports: {error}"
    if closed := [port for port in ports if port not in found]:
        others = {str(one) for one in servers if str(one.address) != RESOLVER}
        return not_listening_status.not_listening_message(min(closed), others)
    return ""
