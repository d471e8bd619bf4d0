"""Watches what other programs change on this machine: its routes, and ports in use."""

import asyncio
import logging

from worker.network.controller.dataplane import DataPlane
from worker.network.controller.operation_queue import OperationQueue
from worker.network.host_subnets import HostSubnets
from worker.network.netns import NetnsThread

_AROUND_S = 60.0  # seconds between two checks of the networks that this machine is in
_PORTS_S = 2.0  # seconds between attempts to publish a port that is in use on this node

log = logging.getLogger(__name__)


class HostNetworkWatcher:
    """Reads the machine's networks regularly, and tries again to publish ports that are in use."""

    def __init__(
        self, *, helper: NetnsThread, machine: DataPlane, operations: OperationQueue
    ) -> None:
        self._helper = helper
        self._machine = machine
        self._operations = operations
        self.around = HostSubnets()
        self.warnings: tuple[str, ...] = ()
        self.moved = asyncio.Event()  # set when the managers must know about a change

    async def read_host_networks(self) -> None:
        before = self.around
        try:
            self.around = await self._helper.run(self._machine.host_networks)
        except OSError as error:
            log.warning("cannot read the routes of this machine: %s", error)
        if self.around != before:
            self.moved.set()

    async def watch_host_networks(self) -> None:
        await self.read_host_networks()
        self._operations.run_later(_AROUND_S, self.watch_host_networks)

    def handle_port_conflicts(self) -> None:
        """Log published ports that are already in use on this node, and try them again later."""
        before, self.warnings = self.warnings, self._machine.port_errors()
        for line in self.warnings:
            if line not in before:
                log.warning("%s", line)
        if self.warnings != before:
            self.moved.set()
        if self.warnings:
            self._operations.run_later(_PORTS_S, self.retry_busy_ports)

    async def retry_busy_ports(self) -> None:
        try:
            await self._helper.run(self._machine.retry_busy_ports)
        except OSError as error:
            log.warning("repairing the network of this node after: %s", error)
            self._machine.damaged = True
        self.handle_port_conflicts()
