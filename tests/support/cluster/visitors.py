"""Shows the cluster as its visitors meet it: by endpoint tables, and by processes that work."""

import asyncio
import collections
import contextlib
import contextvars
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from common.protocol.endpoint_table import IngressBackend, OverlayEndpoint
from tests.support.cluster.network import Listener
from tests.support.cluster.shim import Process

if TYPE_CHECKING:
    from tests.support.cluster.cluster import SimulatedCluster
    from tests.support.cluster.machine import Machine

SAMPLE_S = 0.25


def serving(cluster: "SimulatedCluster") -> list[Process]:
    """Return the processes that work, and to which a working node would send a request.

    A task without an overlay network or a port of the routing mesh only has to work. The table
    of a daemon that hangs or has ended is stale, so it counts only for tasks that no other has.
    """
    current: dict[str, bool] = {}
    stale: dict[str, bool] = {}
    for machine in cluster.machines:
        entries = current if machine.is_responsive else stale
        for item in machine.networks.table.items():
            if isinstance(item, OverlayEndpoint | IngressBackend):
                is_used = item.active and machine.is_reachable
                entries[item.task_id] = is_used or entries.get(item.task_id, False)
    is_active = stale | current
    return [
        process
        for process in cluster.running()
        if process.is_up and process.machine.is_reachable
        if process.program.is_healthy and process.http_status < 500
        if is_active.get((process.network_owner or process).task_id, True)
    ]


@contextlib.contextmanager
def measuring_gaps(cluster: "SimulatedCluster") -> Iterator[dict[str, float]]:
    """Count the seconds in which each service that has served has no serving replica."""
    gaps: dict[str, float] = collections.defaultdict(float)
    have_served: set[str] = set()

    def sample() -> asyncio.TimerHandle:
        nonlocal timer
        services = {process.service for process in serving(cluster)}
        have_served.update(services)
        for service in have_served - services:
            gaps[service] += SAMPLE_S
        timer = asyncio.get_running_loop().call_later(SAMPLE_S, sample)
        return timer

    timer = sample()
    try:
        yield gaps
    finally:
        timer.cancel()


def find_published(cluster: "SimulatedCluster", address: str, port: int) -> Listener | None:
    """Return a web server if the machine at `address` forwards `port` to a process that listens."""
    if routed := cluster.proxies.find_listener(address, port):
        return routed
    for machine in cluster.machines:
        if machine.address == address and (process := next(_backends(machine, port), None)):
            listener = contextvars.Context().run(Listener, address, port)
            listener.serve(lambda _, process=process: _Page(process))
            return listener
    return None


def _backends(machine: "Machine", port: int) -> Iterator[Process]:
    table = machine.networks.table
    targets: set[tuple[str, int]] = set()
    for service in table.services():
        targets.update(table.published_ports(service.service_id).get(("tcp", port), ()))
    for sandbox in machine.networks.sandboxes.values():
        for host_port in sandbox.host_ports:
            if host_port.published == port:
                targets.add((sandbox.node_address, host_port.target))
    for process in machine.cluster.running():
        address = process.sandbox.node_address if process.sandbox else ""
        is_target = any((address, target) in targets for target in process.open_ports)
        if is_target and machine.cluster.network.reaches(machine.address, process.machine.address):
            yield process


class _Page(asyncio.Protocol):
    def __init__(self, process: Process) -> None:
        self._process = process

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        status = self._process.http_status
        self._transport.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)
        self._transport.close()
