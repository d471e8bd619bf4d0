"""Watches the facts of this machine that change while the daemon runs, and tells subscribers.

The kernel reports changes of addresses, links and default routes. resolv.conf and the clock
are looked at every `POLL_S` seconds, which takes a few system calls.
"""

import asyncio
import contextlib
import enum
import logging
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread
from common.waiting import wait_for_event
from node.host.address import Interface, machine_interfaces
from worker.network.netlink.notifications import drain, watch_interfaces

POLL_S = 3.0
SETTLE_S = 0.2  # programs remove an address and add the next one in separate steps
STEP_S = 2.0  # the clock counts as set if it gains or loses this much between two looks
_READ_SHARE = 50.0  # reading the interfaces takes at most 1/50 of the time

log = logging.getLogger(__name__)


class MachineFactKind(enum.Enum):
    """What a subscriber can follow."""

    ADDRESSES = enum.auto()  # the IPv4 addresses, their interfaces, and the default routes
    NAME_SERVERS = enum.auto()  # anything in resolv.conf
    CLOCK = enum.auto()  # it was set, or the machine was suspended


class MachineFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts of a machine at one moment."""

    interfaces: tuple[Interface, ...] = ()  # only those with an address or a default route
    resolv_conf: str = ""
    clock_offset_s: float = 0.0  # time of day minus the monotonic clock


def changed_facts(old: MachineFacts, new: MachineFacts) -> set[MachineFactKind]:
    """Return the facts that differ between `old` and `new`."""

    def addresses(facts: MachineFacts) -> set[object]:
        return {(one.name, one.addresses, one.has_default_route) for one in facts.interfaces}

    differs = {
        MachineFactKind.ADDRESSES: addresses(old) != addresses(new),
        MachineFactKind.NAME_SERVERS: old.resolv_conf != new.resolv_conf,
        MachineFactKind.CLOCK: abs(old.clock_offset_s - new.clock_offset_s) >= STEP_S,
    }
    return {fact for fact, changed in differs.items() if changed}


class HostChangeWatcher:
    """Keeps `facts` up to date while `run` runs."""

    def __init__(self, resolv_conf: Path = Path("/etc/resolv.conf")) -> None:
        self.facts = MachineFacts()
        self._resolv_conf = resolv_conf
        self._subscribers: list[tuple[Callable[[], object], tuple[MachineFactKind, ...]]] = []

    @contextlib.contextmanager
    def subscribe(self, changed: Callable[[], object], *facts: MachineFactKind) -> Iterator[None]:
        """Within this context, call `changed` on the event loop after one of `facts` has changed.

        `changed` must not block; typically it is the method `set` of an `asyncio.Event`. It is also
        called when `run` reads the facts for the first time.
        """
        self._subscribers.append((changed, facts))
        try:
            yield
        finally:
            self._subscribers.remove((changed, facts))

    async def run(self) -> None:
        """Watch until cancelled."""
        loop, notified = asyncio.get_running_loop(), asyncio.Event()
        with contextlib.ExitStack() as stack:
            sock = None
            try:
                sock = stack.enter_context(watch_interfaces())
            except OSError as error:
                log.warning("the kernel reports no new addresses, so they are polled: %s", error)
            else:
                stack.callback(loop.remove_reader, sock)
            stale = True
            while True:
                if stale and sock is not None:
                    # After an overflow, the socket has an error, and uvloop stops watching it.
                    loop.remove_reader(sock)
                    loop.add_reader(sock, lambda own: notified.set() if drain(own) else None, sock)
                began = loop.time()
                stale = not await self._look(interfaces=stale) or sock is None
                rest_until = loop.time() + min(POLL_S, (loop.time() - began) * _READ_SHARE)
                await wait_for_event(notified, POLL_S)
                if notified.is_set():
                    await asyncio.sleep(max(SETTLE_S, rest_until - loop.time()))
                    notified.clear()
                    stale = True

    async def _look(self, *, interfaces: bool) -> bool:
        """Read the facts and tell the subscribers. Return False if they could not be read."""
        try:
            new = await read_in_thread(self._read, interfaces)
        except OSError as error:
            log.warning("cannot read this machine's addresses and name servers: %s", error)
            return False
        changed, self.facts = changed_facts(self.facts, new), new
        for tell, facts in list(self._subscribers):
            if changed.intersection(facts):
                try:
                    tell()
                except Exception:  # the other subscribers still need the news
                    log.exception("a part of the daemon cannot follow a change of this machine")
        return True

    def _read(self, interfaces: bool) -> MachineFacts:
        found = self.facts.interfaces
        if interfaces:
            found = tuple(i for i in machine_interfaces() if i.addresses or i.has_default_route)
        try:
            text = self._resolv_conf.read_text(errors="replace")
        except OSError:
            text = ""
        return MachineFacts(
            interfaces=found,
            resolv_conf=text,
            clock_offset_s=time.time() - time.monotonic(),
        )
