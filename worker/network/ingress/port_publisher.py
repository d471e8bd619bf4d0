"""Publishes the cluster's ports on this node, except those that are in use here.

A port stays with the program or container that already uses it on this node. The other nodes still
answer requests to the port.

A *shared* port (label shoal.publish.over) is redirected whoever has it, but only while its service
has active tasks. It is not reserved, so that the other program can open it again. In this way, a
port passes from Docker to Shoal and back without a gap.
"""

from collections.abc import Iterable, Mapping

from worker.network.endpoint_table import EndpointTable
from worker.network.ingress.nat_table import NatTable
from worker.network.ingress.port_allocator import PortAllocator

Port = tuple[str, int]  # (protocol, published port)
# published port -> (address, target port) of its active tasks
Backends = Mapping[Port, set[tuple[str, int]]]


class PortPublisher:
    """Publishes ports at this node's IPv4 (`host` "") or IPv6 addresses (`host` "::").

    Use it only on the thread of `NetnsThread`, except `port_errors`.
    """

    def __init__(self, ports: PortAllocator, machine: NatTable, host: str = "") -> None:
        self._ports = ports
        self._machine = machine
        self._host = host
        # published port -> error text: why the port does not answer on this node
        self._taken: dict[Port, str] = {}
        self.shared: set[Port] = set()  # takes effect when these ports are published next

    def publish(self, gone: Iterable[Port], wanted: Backends) -> None:
        """Stop publishing the ports in `gone`, and publish those of `wanted` that are free."""
        gone = set(gone)
        for key in gone:
            self._ports.release_service_port(*key, self._host)
            self._taken.pop(key, None)
        for key in wanted:
            self._hold(key)
        ours = self.filter_published(wanted)
        self._machine.publish_ports(gone | (wanted.keys() - ours.keys()), ours)

    def sync(self, wanted: Backends) -> None:
        """Publish exactly the ports in `wanted`, as far as they are free."""
        self.publish((self._machine.published_ports | self._taken.keys()) - wanted.keys(), wanted)

    def filter_published(self, wanted: Backends) -> dict[Port, set[tuple[str, int]]]:
        """Return the ports in `wanted` that are published on this node."""
        return {
            key: backends
            for key, backends in wanted.items()
            if key not in self._taken and (backends or key not in self.shared)
        }

    def _hold(self, port: Port) -> bool:
        holder = ""
        if port in self.shared:
            self._ports.release_service_port(*port, self._host)
        else:
            holder = self._ports.claim_service_port(*port, self._host)
        if holder:
            self._taken[port] = holder
        else:
            self._taken.pop(port, None)
        return not holder

    def reserve_freed_ports(self) -> bool:
        """Reserve the published ports that were in use on this node, but are free now.

        Return whether there are any. The caller must then publish them.
        """
        held = [self._hold(port) for port in list(self._taken)]
        return any(held)

    def close(self) -> None:
        """Stop publishing all ports, and forget the other nodes."""
        self._ports.release_service_ports(self._host)
        self._taken.clear()
        self._machine.clear_cluster_state()

    def port_errors(self) -> list[str]:
        """Return a sentence with the reason for each published port that does not answer here."""
        where = "this node's IPv6 addresses" if self._host else "this node"
        return [
            f"published port {port}/{protocol} is not answered on {where}: {why}"
            for (protocol, port), why in sorted(self._taken.items())
        ]


def published_port_backends(
    table: EndpointTable, services: Iterable[str] | None = None
) -> Backends:
    """Return the published ports of `services` (default: all), with their active tasks."""
    ids = (item.service_id for item in table.services()) if services is None else services
    found: dict[Port, set[tuple[str, int]]] = {}
    for service_id in ids:
        found |= table.published_ports(service_id)
    return found
