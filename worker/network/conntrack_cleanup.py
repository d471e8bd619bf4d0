"""Collects the connections that conntrack has to forget, so that one search serves many tasks.

The kernel has one table for all namespaces, and each search reads all of it. So changes of the
network only say what is stale. `ConntrackSweeper` searches a moment later, on a thread of its own.
"""

import threading
from collections.abc import Iterable
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, field
from socket import AF_INET, AF_INET6
from typing import Protocol

from worker.network import tcp_client_reset
from worker.network.netlink import conntrack
from worker.network.netlink.codec import encode_address
from worker.network.netlink.connection import NETFILTER, NetlinkSocket


@dataclass
class StaleConnections:
    """The stale connections of one namespace."""

    gone: set[str] = field(default_factory=set)  # all connections to these addresses
    idle: set[str] = field(default_factory=set)  # UDP connections to these addresses
    # UDP connections to a published port, unless they lead to one of its backends:
    # (address family, port) -> (address, port) of the backends
    ports: dict[tuple[int, int], set[tuple[bytes, int]]] = field(default_factory=dict)
    senders: set[str] = field(default_factory=set)  # UDP connections from these addresses
    # Whether one of those may come from a published port, and hold a client of that port.
    may_hold_clients: bool = False

    @property
    def is_urgent(self) -> bool:
        """Whether UDP packets may go astray until the search."""
        return bool(self.idle or self.ports or self.may_hold_clients)

    def has_any_of(self, addresses: set[str]) -> bool:
        """Whether the search would end connections of a new owner of one of `addresses`."""
        return bool(self.gone & addresses or self.senders & addresses)

    def merge(self, later: "StaleConnections") -> "StaleConnections":
        return StaleConnections(
            self.gone | later.gone,
            self.idle | later.idle,
            self.ports | later.ports,
            self.senders | later.senders,
            self.may_hold_clients or later.may_hold_clients,
        )


@dataclass
class PreexistingFlows:
    """Where a sandbox had connections to before its present nftables tables began to record that.

    `backends` is None until a search has found that out. Until then, it may be any address.
    """

    backends: set[bytes] | None = None

    def __contains__(self, text: str) -> bool:
        return self.backends is None or encode_address(text) in self.backends


class Sandbox(Protocol):
    """The network namespace of a container."""

    earlier: PreexistingFlows

    def open_netlink(self, family: int) -> NetlinkSocket: ...

    def enter(self) -> AbstractContextManager[None]: ...


class ConntrackSweep:
    """The removal of stale connections from one namespace. `sandbox` is None for the machine's."""

    def __init__(self, stale: StaleConnections, sandbox: Sandbox | None) -> None:
        self.stale, self.sandbox = stale, sandbox
        self._earlier = sandbox.earlier if sandbox else PreexistingFlows(set())
        self._channel = (
            sandbox.open_netlink(NETFILTER) if sandbox else NetlinkSocket.open(NETFILTER)
        )
        self._lock = threading.Lock()
        self._has_run = False
        self._unclosed: list[conntrack.Connection] = []
        self.error: OSError | None = None

    def run(self) -> None:
        """Search, or wait for the thread that does. Call this in the machine's namespace."""
        with self._lock:
            if self._has_run:
                return
            self._has_run = True
            try:
                with closing(self._channel):
                    self._forget()
            except OSError as error:
                self.error = error

    def reset_idle_clients(self) -> None:
        """End the idle ones of the forgotten connections, on the thread of `NetnsThread`."""
        if self.sandbox is None:
            # Other clients know their server by the address of the node at which they entered.
            tcp_client_reset.trigger_challenge_acks(
                [one for one in self._unclosed if one.is_redirected]
            )
        elif self._unclosed:
            with self.sandbox.enter():
                tcp_client_reset.trigger_challenge_acks(self._unclosed)

    def _forget(self) -> None:
        stale, earlier = self.stale, self._earlier
        conntrack.delete_udp_flows_from(self._channel, stale.senders)
        for family in (AF_INET, AF_INET6):
            ports = {port: to for (of, port), to in stale.ports.items() if of == family}
            conntrack.delete_stale_udp_flows(self._channel, family, ports)
        self._unclosed = conntrack.delete_backend_flows(self._channel, stale.gone, stale.idle)
        if earlier.backends is None:
            earlier.backends = conntrack.connected_backends(self._channel)
        earlier.backends -= set(map(encode_address, stale.gone))


class ConntrackSweepQueue:
    """The searches that are due. Call the methods only on the thread of `NetnsThread`.

    `has_pending` and `is_urgent` can be read on any thread.
    """

    def __init__(self) -> None:
        self._due: dict[Sandbox | None, StaleConnections] = {}
        self._begun: ConntrackSweep | None = None
        self.is_urgent = False  # whether UDP packets go astray until the next search

    @property
    def has_pending(self) -> bool:
        return bool(self._due)

    def add(self, stale: StaleConnections, sandbox: Sandbox | None = None) -> None:
        """Note stale connections of a sandbox, or of the machine."""
        if stale.gone or stale.senders or stale.is_urgent:
            self._due[sandbox] = self._due.get(sandbox, StaleConnections()).merge(stale)
            self.is_urgent |= stale.is_urgent

    def remove_sandbox(self, sandbox: Sandbox) -> None:
        """Leave out a sandbox that was removed."""
        self._due.pop(sandbox, None)
        if self._begun is not None and self._begun.sandbox is sandbox:
            self._begun = None

    def pending_namespaces(self, *, urgent_only: bool) -> list[Sandbox | None]:
        """Return the namespaces to search now, the urgent ones first."""
        self.is_urgent = False
        urgent = [place for place, stale in self._due.items() if stale.is_urgent]
        rest = [place for place, stale in self._due.items() if not stale.is_urgent]
        return urgent if urgent_only else urgent + rest

    def begin_sweep(self, place: Sandbox | None) -> ConntrackSweep | None:
        """Return the search that is due for a namespace. Run it, then call `end_sweep`.

        Raises OSError.
        """
        self._begun = self._take(place) if place in self._due else None
        return self._begun

    def end_sweep(self) -> None:
        """If the search that has begun has failed, make it due again, and raise its error."""
        search, self._begun = self._begun, None
        if search is not None:
            self._check(search)

    def flush_before_reuse(self, addresses: Iterable[str]) -> None:
        """Forget the old connections to `addresses` now, because they get a new owner.

        A later search would end the new owner's connections, too. This seldom has to search,
        because free addresses are given out in turn. Raises OSError.
        """
        if self._begun is None and not self._due:
            return
        reused = set(addresses)
        if self._begun is not None and self._begun.stale.has_any_of(reused):
            self._begun.run()
            self.end_sweep()
        for place in [place for place, stale in self._due.items() if stale.has_any_of(reused)]:
            search = self._take(place)
            search.run()
            self._check(search)

    def _take(self, place: Sandbox | None) -> ConntrackSweep:
        search = ConntrackSweep(self._due[place], place)
        del self._due[place]
        return search

    def _check(self, search: ConntrackSweep) -> None:
        search.reset_idle_clients()
        if search.error is not None:
            self._due[search.sandbox] = search.stale.merge(
                self._due.get(search.sandbox, StaleConnections())
            )
            self.is_urgent |= search.stale.is_urgent
            raise search.error
