"""Runs the DNS resolvers of sandboxes, and registers the names of sandboxes."""

import asyncio
import functools
import random
from pathlib import Path

from worker.network.dns.forwarder import DnsForwarder, SandboxSocketFactory
from worker.network.dns.recent_task_lookups import RecentTaskLookups
from worker.network.dns.resolver import Resolver
from worker.network.dns.upstream import Upstream
from worker.network.endpoint_table import EndpointTable
from worker.network.local.network_store import (
    LocalNetworkStore,
    SandboxNameTable,
    container_link_aliases,
    dns_scopes,
)
from worker.network.sandbox.sandbox import SandboxNamespace, SandboxRecord


class SandboxResolvers:
    """The DNS resolvers of this node's sandboxes.

    `served` has the resolvers by container id. `bridge`: the network id of the node's own bridge.
    """

    def __init__(
        self,
        *,
        table: EndpointTable,
        here: LocalNetworkStore,
        upstream: Upstream,
        bridge: str,
        rng: random.Random,
    ) -> None:
        self._table = table
        self._here = here
        self._upstream = upstream
        self._bridge = bridge
        self._rng = rng
        self._sockets = SandboxSocketFactory()
        self.served: dict[str, Resolver] = {}
        self.listed = RecentTaskLookups()

    def start_resolver(self, record: SandboxRecord, namespace: SandboxNamespace | None) -> None:
        """Start the sandbox's DNS resolver, and register the sandbox's names.

        Does nothing for containers with the network mode `none` or `host`.
        """
        if namespace is None or namespace.udp is None or namespace.tcp is None:
            return
        self.register_names(record)
        forwarder = DnsForwarder(
            self._upstream,
            functools.partial(self._sockets.open, Path(record.sandbox.netns)),
            gateway=next((endpoint.gateway for endpoint in record.legs if endpoint.gateway), ""),
            routed6=any(endpoint.gateway6 for endpoint in record.legs),
        )
        resolver = Resolver(
            table=SandboxNameTable(
                self._table, self._here, container_link_aliases(record), self._note_listed
            ),
            scopes=dns_scopes(record, self._bridge),
            upstream=forwarder,
            servers=record.spec.dns_servers,
            rng=self._rng,
        )
        resolver.start(namespace.udp, namespace.tcp)
        self.served[record.spec.id] = resolver

    def _note_listed(self, service_id: str) -> None:
        self.listed.record(service_id, asyncio.get_running_loop().time())

    def register_names(self, record: SandboxRecord) -> None:
        """Register the sandbox's current names, so that other containers can resolve them."""
        self._here.register_names(record, self._bridge)

    async def stop_resolver(self, sandbox_id: str) -> None:
        """Stop the sandbox's DNS resolver, and remove the sandbox's names.

        After that, the caller can close the resolver's sockets.
        """
        resolver = self.served.pop(sandbox_id, None)
        if resolver is not None:
            await resolver.stop()
        # Last, so that `start_resolver` can follow without a gap.
        self._here.unregister_names(sandbox_id)

    async def close(self) -> None:
        await asyncio.gather(*(item.stop() for item in self.served.values()))
        self.served.clear()
        await self._sockets.close()
