"""Watches what other programs change on this machine: its routes, and ports in use."""

import asyncio
import logging

from worker.network.controller.network_state import NetworkState
from worker.network.controller.operations import Operations
from worker.network.host_networks import HostNetworks

_AROUND_S = 60.0  # seconds between two checks of the networks that this machine is in
_PORTS_S = 2.0  # seconds between attempts to publish a port that is in use on this node

log = logging.getLogger(__name__)


class HostWatch:
    """Reads the machine's networks regularly, and tries again to publish ports that are in use."""

    def __init__(self, *, state: NetworkState, operations: Operations) -> None:
        self._state = state
        self._operations = operations
        self.around = HostNetworks()
        self.warnings: tuple[str, ...] = ()
        self.retrying: asyncio.TimerHandle | None = None
        self.looking: asyncio.TimerHandle | None = None

    async def read_host_networks(self) -> None:
        before = self.around
        try:
            self.around = await self._state.helper.run(self._state.machine.host_networks)
        except OSError as error:
            log.warning("cannot read the routes of this machine: %s", error)
        if self.around != before:
            self._state.moved.set()

    async def watch_host_networks(self) -> None:
        await self.read_host_networks()
        if self._operations.opened:
            loop = asyncio.get_running_loop()
            self.looking = loop.call_later(_AROUND_S, self._watch_later)

    def _watch_later(self) -> None:
        if self._operations.opened:
            self._operations.start(self.watch_host_networks())

    def note_ports(self) -> None:
        """Log published ports that are already in use on this node, and try them again later."""
        before, self.warnings = self.warnings, self._state.machine.unanswered()
        for line in self.warnings:
            if line not in before:
                log.warning("%s", line)
        if self.warnings != before:
            self._state.moved.set()
        if self.warnings and self.retrying is None:
            loop = asyncio.get_running_loop()
            self.retrying = loop.call_later(_PORTS_S, self._retry_later)

    def _retry_later(self) -> None:
        self.retrying = None
        if self._operations.opened:
            self._operations.start(self._operations.locked(self.retry_ports()))

    async def retry_ports(self) -> None:
        if not self._operations.opened:
            return
        try:
            await self._state.helper.run(self._state.machine.retry_ports, self._state.table)
        except OSError as error:
            log.warning("repairing the network of this node after: %s", error)
            self._state.damaged = True
        self.note_ports()
