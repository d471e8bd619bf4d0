"""Leads the proxies' connections to a program that listens at only one address of its container.

Next.js, for example, listens at the address of its host name, which belongs to the container's
first network. Proxies know only the address on their own network. The rules need conntrack, which
slows down each connection, so only the containers of such programs get them.
"""

import contextlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network

from worker.network import netns_syscalls
from worker.network.netlink import expr, nft
from worker.network.netlink.connection import NETFILTER, NetlinkSocket

_TABLE = "shoal-route"


def redirect_proxy_traffic(
    netns: str, own: IPv4Address, targets: Mapping[int, IPv4Address]
) -> None:
    """In the namespace at the path `netns`, lead connections for `own` to `targets`, by port.

    This function blocks. Raises OSError.
    """
    messages = [
        *nft.recreate_table(_TABLE),
        nft.add_base_chain(_TABLE, "in", "nat", nft.PREROUTING, nft.DSTNAT),
    ]
    for port, target in targets.items():
        condition = *expr.match_daddr(IPv4Network(own)), *expr.match_dport("tcp", port)
        rule = nft.add_rule(
            _TABLE, "in", *condition, expr.load_immediate(0, target.packed), expr.dnat(0)
        )
        messages.append(rule)

    def send() -> None:
        with open(netns, "rb") as namespace:
            netns_syscalls.setns_net(namespace.fileno())
        with contextlib.closing(NetlinkSocket.open(NETFILTER)) as channel:
            nft.send_transaction(channel, messages)

    with ThreadPoolExecutor(1) as thread:  # a thread of its own, because it stays in the namespace
        thread.submit(send).result()
