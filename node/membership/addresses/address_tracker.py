"""Keeps a node's addresses and its listener in step with its machine."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.config import DaemonConfig
from common.disk import atomic_files
from common.errors import Invalid, ShoalError
from common.waiting import wait_for_event
from node.host.address import Interface, machine_interfaces, resolve_advertise_addr, source_address
from node.host.host_change_watcher import HostChangeWatcher, MachineFactKind
from node.listeners.cluster_server import ClusterServer
from node.membership.addresses import clone_detection
from node.membership.addresses.address_change import (
    bad_address_warnings,
    listen_address,
    mac_addresses,
    missing_address_warnings,
    strip_port,
    was_local_address,
    with_current_addresses,
)
from node.membership.addresses.address_selection import (
    bind_for_existing_member,
    bind_in_thread,
    is_local_address,
)
from node.membership.credentials.identity import IdentityFiles, NodeIdentity
from node.membership.credentials.security_config import SecurityConfig

log = logging.getLogger(__name__)

# Shortest and longest wait before the next look, while something is wrong of whose end the kernel
# says nothing, such as a port in use
AGAIN_MIN_S = 0.5
AGAIN_MAX_S = 5.0
# A node on other hardware asks this long for its original. After that it has the newer state, and
# must not give way to an old machine that somebody starts again.
REPLACES_S = 3600.0


class MachineIsClone(Exception):
    """This machine has turned out to be a copy of another one."""


class AddressTracker:
    """Follows the machine for one membership."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        identity_files: IdentityFiles,
        trust: SecurityConfig,
        copies: clone_detection.CloneDetector,
        state: Callable[[], NodeIdentity],
        use: Callable[[NodeIdentity], None],
    ) -> None:
        """`state` returns the node's identity. `use` is called with one that has new addresses."""
        self._config = config
        self._mark = identity_files.directory / clone_detection.FILE
        self._trust = trust
        self._copies = copies
        self._state = state
        self._use = use
        self._news = asyncio.Event()
        self._server: ClusterServer | None = None
        self._waits: list[str] = []  # why the node's addresses cannot be used now
        self._not_listening = ""  # why the listener is not open where it should be
        self._expects_original = False
        self._asks_until: float | None = None
        self.original = ""  # HOST:PORT of the machine of which this one is a copy
        self.obstacle = ""  # why the node cannot take part in the cluster now

    @property
    def warnings(self) -> tuple[str, ...]:
        return (*self._copies.warnings, *(self._waits or filter(None, [self._not_listening])))

    async def run(self, machine: HostChangeWatcher) -> None:
        """Follow the machine until cancelled. Raises MachineIsClone."""
        backoff = Backoff(AGAIN_MIN_S, AGAIN_MAX_S)
        with machine.subscribe(self._news.set, MachineFactKind.ADDRESSES):
            while True:
                self._news.clear()
                await self.update_addresses()
                await self._move_listener()
                unsettled = self._waits or self._not_listening or self._expects_original
                if await wait_for_event(self._news, backoff.next_delay_s() if unsettled else None):
                    backoff.reset()

    # --- addresses

    async def update_addresses(self) -> None:
        """Update the node's addresses, if there are suitable ones. Raises MachineIsClone."""
        before, waits = self._state(), []
        try:
            interfaces = await read_in_thread(machine_interfaces)
            await self._look_for_original(before, interfaces)
            if self._has_replaced_original():
                self._use(before := replace(before, hardware=mac_addresses(interfaces)))
            found = await read_in_thread(
                with_current_addresses,
                before,
                self._config,
                interfaces,
                lambda: _source(before, interfaces),
            )
            if found != before:
                self._use(found)
            waits = missing_address_warnings(found, interfaces) or bad_address_warnings(
                found, self._config, interfaces
            )
        except (ShoalError, OSError) as error:
            waits = [f"this node waits for a usable address: {error}"]
        for line in set(waits) - set(self._waits):
            log.warning("%s", line)
        self._waits = waits

    # --- the listener

    def bind_listener(self) -> socket.socket:
        """Return a socket that listens where the user asked. Raises Invalid. It blocks."""
        return bind_for_existing_member(self._wanted(), self._config)

    def _wanted(self) -> str:
        try:
            return listen_address(self._state(), self._config, machine_interfaces())
        except OSError as error:
            raise Invalid(f"cannot read this machine's addresses: {error}") from error

    async def bind_when_possible(self) -> socket.socket:
        """Wait until `bind_listener` succeeds. Meanwhile, `obstacle` has the reason."""
        backoff = Backoff(AGAIN_MIN_S, AGAIN_MAX_S)
        try:
            while True:
                try:
                    return await bind_in_thread(self.bind_listener)
                except Invalid as error:
                    reason = next(iter(self._waits), f"this manager waits to listen: {error}")
                if reason != self.obstacle:
                    log.error("cannot take part in the cluster yet", extra={"reason": reason})
                self.obstacle = reason
                await asyncio.sleep(AGAIN_MIN_S if self._waits else backoff.next_delay_s())
        finally:
            self.obstacle = ""

    def keep_listening(self, server: ClusterServer) -> None:
        """Keep `server` at the right address from now on, until it is closed."""
        self._server = server
        self._news.set()

    async def _move_listener(self) -> None:
        server, reason = self._server, ""
        if server is not None and not server.is_closed:
            try:
                if server.address != await read_in_thread(self._wanted):
                    await server.stop_accepting()
                    server.start_accepting(await bind_in_thread(self.bind_listener))
            except Invalid as error:
                reason = f"other nodes cannot connect to this one yet: {error}"
        if reason and reason != self._not_listening:
            log.warning("%s", reason)
        self._not_listening = reason

    # --- copies of a machine

    async def check_clone_marker(self) -> None:
        """Raise MachineIsClone if an earlier daemon has found out that this machine is a copy."""
        with contextlib.suppress(OSError):
            self.original = (await read_in_thread(self._mark.read_text, errors="replace"))[:80]
        if self.original:
            raise MachineIsClone

    async def _look_for_original(
        self, state: NodeIdentity, interfaces: Sequence[Interface]
    ) -> None:
        """Raise MachineIsClone if another machine has this node's identity and former address."""
        now = mac_addresses(interfaces)
        is_foreign = bool(state.hardware and now) and set(now).isdisjoint(state.hardware)
        # On other hardware, go on asking: the original may have been off when the copy started.
        asked = [state.address] if was_local_address(state) or is_foreign else []
        asked += [state.first_address] if is_foreign and state.first_address else []
        asked = [
            address for address in asked if not is_local_address(strip_port(address), interfaces)
        ]
        self._expects_original = is_foreign and bool(asked)
        for address in asked:
            if await self._copies.is_original_at(address, self._trust.client_context):
                self.original = address
                with contextlib.suppress(OSError):  # the next daemon asks again
                    await run_in_thread_shielded(atomic_files.replace, self._mark, address.encode())
                raise MachineIsClone

    def _has_replaced_original(self) -> bool:
        now = asyncio.get_running_loop().time()
        if not self._expects_original:
            self._asks_until = None
        elif self._asks_until is None:
            self._asks_until = now + REPLACES_S
        return self._asks_until is not None and now >= self._asks_until

    async def keep_reporting_clone(self) -> None:
        """Say that this machine is a copy, here and to the original, until cancelled."""
        self._waits, self._not_listening = [], ""
        self.obstacle = (
            f"two machines have one identity: this one is a copy (clone or snapshot) of node "
            f"{self._state().node_id} at {strip_port(self.original)}, and stays out of the "
            "cluster. "
            "Run here: shoal swarm leave --force, then join again. If this machine is to replace "
            f"the other one, turn that off permanently, delete {self._mark} and restart shoald"
        )
        log.error("cannot take part in the cluster", extra={"reason": self.obstacle})
        while True:
            await self._copies.notify_original(self.original, self._trust.client_context)
            await asyncio.sleep(clone_detection.NOTIFY_INTERVAL_S)

    async def notify_clone_gone(self) -> None:
        """Tell the original that this copy is gone."""
        await self._copies.notify_original(self.original, self._trust.client_context, leaves=True)


def _source(state: NodeIdentity, interfaces: Sequence[Interface]) -> str:
    """Return the address from which this machine reaches the other managers.

    If there is no route to any of them, this is the machine's default address. Call it in a
    thread: it blocks. Raises Invalid.
    """
    for manager in state.managers:
        if manager.node_id != state.node_id:
            with contextlib.suppress(Invalid):
                return source_address(manager.address)
    return resolve_advertise_addr("", 1, interfaces)[0]
