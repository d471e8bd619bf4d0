"""Writes the rules of `isolation_rules.py` into sandboxes, and compares them with the kernel."""

import errno
import logging
from collections.abc import Sequence
from ipaddress import IPv4Network
from typing import Protocol

from worker.network.drift import Drift, diff_state
from worker.network.loadbalancer import nft_maps
from worker.network.netlink import nft, nft_reload
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, NETFILTER, ROUTE, NetlinkError
from worker.network.sandbox import isolation_rules
from worker.network.sandbox.isolation_rules import FORWARD_TABLE, LINK_TABLE
from worker.network.sandbox.reply_routing import return_paths
from worker.network.sandbox.sandbox import Endpoint, SandboxNamespace, SandboxRecord

# The container has deleted its link, or switched it or its IPv6 off.
_NO_LINK = GONE | {errno.ENETDOWN, errno.EINVAL, errno.EACCES}

log = logging.getLogger(__name__)


class Bridge(Protocol):
    """What `Isolator` needs of the node's bridge."""

    mac: str
    subnets: tuple[IPv4Network, ...]

    def add_neighbour(self, endpoint: Endpoint) -> None:
        """Tell the kernel the MAC address of `endpoint` permanently."""


class Isolator:
    """Keeps the sandboxes on `bridge` apart. Use it only on the thread of `NetnsThread`."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._has_egress = True  # assumed until the kernel refuses

    def isolate(self, namespace: SandboxNamespace, record: SandboxRecord) -> None:
        """Replace the sandbox's rules by those for `record`. Raises NetlinkError."""
        self.set_up_host_routing(namespace, record)
        _replace(namespace, FORWARD_TABLE, isolation_rules.no_forwarding_rules(record))
        try:
            self._guard_link(namespace, record)
        except NetlinkError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOENT):
                raise
            namespace.isolating_rules[LINK_TABLE] = None
            log.warning(
                "container %s is not kept apart from the others of this node: its link is gone, or "
                "the kernel lacks CONFIG_NF_TABLES_NETDEV",
                record.spec.id[:12],
            )

    def _guard_link(self, namespace: SandboxNamespace, record: SandboxRecord) -> None:
        rules = isolation_rules.frame_filter_rules(
            record, self._bridge.mac, egress=self._has_egress
        )
        try:
            _replace(namespace, LINK_TABLE, rules)
        except NetlinkError as error:
            if error.errno != errno.EOPNOTSUPP or not self._has_egress:
                raise
            self._has_egress = False
            log.warning(
                "containers can forge frames to each other on this node: checking them needs Linux "
                "5.16 with CONFIG_NETFILTER_EGRESS"
            )
            self._guard_link(namespace, record)

    def set_up_host_routing(self, namespace: SandboxNamespace, record: SandboxRecord) -> None:
        """Tell the sandbox and the node how they reach each other. Raises NetlinkError."""
        if record.node_bridge_endpoint is not None:
            self._bridge.add_neighbour(record.node_bridge_endpoint)
        ways = isolation_rules.routes_and_neighbours(record, self._bridge.mac, self._bridge.subnets)
        back = [request for way in return_paths(record.legs) for request in way.routing_messages()]
        # Without policy routing in the kernel, only clients in an overlay's subnet suffer.
        lacking = {errno.EAFNOSUPPORT, errno.EOPNOTSUPP} if back else set()
        if ways or back:
            with namespace.borrow_netlink(ROUTE) as route:
                route.send([*ways, *back], _NO_LINK | {errno.EEXIST} | lacking)

    def find_drift(self, namespace: SandboxNamespace, container_id: str) -> list[Drift]:
        """Return where the sandbox has lost the rules that `isolate` wrote."""
        found = []
        with namespace.borrow_netlink(NETFILTER) as channel:
            for table, count in namespace.isolating_rules.items():
                if count:
                    there = len(channel.dump(nft.get_rules(table)))
                    found += diff_state("sandbox", container_id, {(table, count)}, {(table, there)})
        return found


def _replace(namespace: SandboxNamespace, table: str, content: Sequence[Message]) -> None:
    # The removal of a table makes closing the netlink connection slow, so it is avoided.
    may_exist = namespace.isolating_rules.get(table, None if namespace.is_adopted else 0) != 0
    if content or may_exist:
        with namespace.borrow_netlink(NETFILTER) as channel:
            if not may_exist:
                nft.send_transaction(channel, [nft.add_table(table), *content])
            elif content:
                nft_reload.reload_table(channel, table, content)
            elif channel.dump(nft.get_rules(table)):
                nft.delete_table_if_exists(channel, table)
    namespace.isolating_rules[table] = nft_maps.count_rules(content)
