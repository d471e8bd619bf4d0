"""Chooses the MTU between nodes, and changes it for running containers."""

import errno

from common.model.node import SHARED_MTU_MIN
from worker.network.netlink import rtnl
from worker.network.netlink.connection import GONE, ROUTE
from worker.network.sandbox.sandbox_table import SandboxTable

# A container with NET_ADMIN has deleted its link, or has changed it so that it refuses the MTU.
_CHANGED = GONE | {errno.EINVAL, errno.ERANGE}


def effective_mtu(own: int, cluster: int, at_join: int) -> int:
    """Return the MTU that this node uses for packets to other nodes. Does no I/O.

    `own`: that of its interface, or its setting. `at_join`: the same when its networks were set up.
    `cluster`: the smallest of all nodes, or 0.
    """
    return max(min(own, cluster or own), min(SHARED_MTU_MIN, at_join))


def set_sandbox_mtus(present: SandboxTable, network_id: str, mtu: int) -> None:
    """Set the MTU of all containers' interfaces on a network ("": the node's own)."""
    for name in present.containers_on_network(network_id):
        endpoints = present.records[name].endpoints_on(network_id)
        with present.namespaces[name].borrow_netlink(ROUTE) as channel:
            channel.send([rtnl.set_mtu(endpoint.ifindex, mtu) for endpoint in endpoints], _CHANGED)
