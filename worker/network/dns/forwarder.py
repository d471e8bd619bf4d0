"""Decides from which network namespace the queries of a sandbox are forwarded.

The rules are Docker's. Servers that the user named (`--dns`) are asked from the sandbox, so they
can be on its networks, and its firewall rules apply. The node's servers are asked from the node,
but only for a sandbox with a default route: queries could carry data out of internal networks.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path

from common.asyncio_tasks import run_in_thread_shielded
from worker.network import netns
from worker.network.dns.upstream import OpenSocket, Upstream
from worker.network.netns import NetnsThread
from worker.network.sandbox.nft_rules import RESOLVER


class DnsForwarder:
    """Forwards the queries of one sandbox.

    `gateway`: of its default route for IPv4, or "". `routed6`: whether it has one for IPv6.
    """

    def __init__(self, node: Upstream, opener: OpenSocket, *, gateway: str, routed6: bool) -> None:
        self._node = node if gateway or routed6 else None
        self._inside = node.in_namespace(opener, gateway)
        self._routed6 = routed6

    async def query(
        self, question: bytes, servers: Sequence[str] = (), *, stream: bool = False
    ) -> bytes | None:
        """Return the answer of one of `servers`, or of the node's servers if none is named."""
        named = [server for server in servers if server != RESOLVER]  # that would be a loop
        if not named:
            return await self._node.query(question, stream=stream) if self._node else None
        answer = await self._inside.query(question, named, stream=stream)
        if answer is None and self._node and (own := [*filter(self._may_be_nodes, named)]):
            return await self._node.query(question, own, stream=stream)
        return answer

    def _may_be_nodes(self, server: str) -> bool:
        """Whether the user may mean a server that only the node can reach, such as 127.0.0.53."""
        address = ip_address(server)
        if address.is_loopback or address.is_link_local:
            return True
        return address.version == 6 and not self._routed6


class SandboxSocketFactory:
    """Opens sockets in the network namespaces of sandboxes.

    It has a thread of its own, so that queries do not wait for changes of the node's networks.
    """

    def __init__(self) -> None:
        self._helper: NetnsThread | None = None

    async def open(self, namespace: Path, family: int, kind: int) -> socket.socket:
        """Return a non-blocking socket in the namespace at this path. Raises OSError."""
        self._helper = self._helper or NetnsThread()
        work = self._helper.run(_open, self._helper, namespace, family, kind)
        opening = asyncio.get_running_loop().create_task(work)
        try:
            return await asyncio.shield(opening)
        except asyncio.CancelledError:
            opening.add_done_callback(_discard)
            raise

    async def close(self) -> None:
        if self._helper is not None:
            helper, self._helper = self._helper, None
            await run_in_thread_shielded(helper.close)


def _open(helper: NetnsThread, namespace: Path, family: int, kind: int) -> socket.socket:
    descriptor = netns.open_persisted(namespace)
    if descriptor is None:
        raise OSError(errno.ENETDOWN, "the sandbox is gone")
    try:
        with helper.enter(descriptor):
            return socket.socket(family, kind | socket.SOCK_NONBLOCK)
    finally:
        os.close(descriptor)


def _discard(opening: "asyncio.Task[socket.socket]") -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()
