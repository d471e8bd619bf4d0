"""Runs the DNS resolvers of sandboxes, and registers the names of sandboxes."""

import asyncio
import functools
import random
from pathlib import Path

from worker.network.dns.forwarder import Forwarder, SandboxSockets
from worker.network.dns.listed import ListedServices
from worker.network.dns.resolver import Resolver
from worker.network.dns.upstream import Upstream
from worker.network.endpoint_table import Table
from worker.network.local.networks import Directory, LocalNetworks, links, scopes
from worker.network.sandbox.sandbox import Namespace, SandboxRecord


class Resolvers:
    """The DNS resolvers of this node's sandboxes.

    `served` has the resolvers by container id. `bridge`: the network id of the node's own bridge.
    """

    def __init__(
        self,
        *,
        table: Table,
        here: LocalNetworks,
        upstream: Upstream,
        bridge: str,
        rng: random.Random,
    ) -> None:
        self._table = table
        self._here = here
        self._upstream = upstream
        self._bridge = bridge
        self._rng = rng
        self._sockets = SandboxSockets()
        self.served: dict[str, Resolver] = {}
        self.listed = ListedServices()

    def serve(self, record: SandboxRecord, namespace: Namespace | None) -> None:
        """Start the sandbox's DNS resolver, and register the sandbox's names.

        Does nothing for containers with the network mode `none` or `host`.
        """
        if namespace is None or namespace.udp is None or namespace.tcp is None:
            return
        self.show(record)
        forwarder = Forwarder(
            self._upstream,
            functools.partial(self._sockets.open, Path(record.sandbox.netns)),
            gateway=next((endpoint.gateway for endpoint in record.legs if endpoint.gateway), ""),
            routed6=any(endpoint.gateway6 for endpoint in record.legs),
        )
        resolver = Resolver(
            table=Directory(self._table, self._here, links(record), self._note_listed),
            scopes=scopes(record, self._bridge),
            upstream=forwarder,
            servers=record.spec.dns_servers,
            rng=self._rng,
        )
        resolver.start(namespace.udp, namespace.tcp)
        self.served[record.spec.id] = resolver

    def _note_listed(self, service_id: str) -> None:
        self.listed.note(service_id, asyncio.get_running_loop().time())

    def show(self, record: SandboxRecord) -> None:
        """Register the sandbox's current names, so that other containers can resolve them."""
        self._here.show(record, self._bridge)

    async def stop(self, sandbox_id: str) -> None:
        """Stop the sandbox's DNS resolver, and remove the sandbox's names.

        After that, the caller can close the resolver's sockets.
        """
        resolver = self.served.pop(sandbox_id, None)
        if resolver is not None:
            await resolver.stop()
        self._here.hide(sandbox_id)  # last, so that `serve` can follow without a gap

    async def close(self) -> None:
        await asyncio.gather(*(item.stop() for item in self.served.values()))
        self.served.clear()
        await self._sockets.close()
