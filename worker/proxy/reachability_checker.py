"""Finds the tasks that this node's proxy cannot reach, and ends its sessions with lost ones."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from itertools import chain

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Unavailable
from worker.proxy.haproxy_config import CONNECT_S
from worker.proxy.haproxy_control import HAProxyControl
from worker.proxy.haproxy_state import HAProxyState, server_address
from worker.proxy.pinger import Pinger
from worker.proxy.reachability import LOST_ROUNDS, ROUND_S, Reachability
from worker.proxy.session_shutdown import end_sessions, end_streaming_sessions

log = logging.getLogger(__name__)


class ReachabilityChecker:
    """`node_of` returns the node of an address. `notify` is called if `unreachable` changes."""

    def __init__(self, node_of: Callable[[str], str], notify: Callable[[], None]) -> None:
        self.unreachable: frozenset[str] = frozenset()
        self._node_of = node_of
        self._notify = notify
        self._reachability = Reachability()
        self._known: set[str] = set()  # addresses that the current worker has
        self._used: set[str] = set()  # those that get requests
        self._unused_since: dict[str, float] = {}  # addresses that may still have sessions
        self._servers: dict[str, tuple[str, ...]] = {}  # see `HAProxyState`
        # Tasks that have left a route without any. Their successors may be waiting for them to
        # stop, while they wait for their requests (`worker/agent/connection_draining.py`). Streams
        # never end.
        self._last_to_leave: set[str] = set()
        self._is_outdated = False  # whether `_reachability` has other addresses
        self._has_proxy = asyncio.Event()

    def track_servers(self, state: HAProxyState, draining: Iterable[str]) -> None:
        """Check the tasks of a worker from now on. `draining` servers may have sessions."""
        used = set(map(server_address, set().union(*state.servers.values())))
        self._known = used.union(map(server_address, chain(draining, *state.avoided.values())))
        since = self._unused_since | dict.fromkeys(self._used - used, _now())
        since = dict.fromkeys(self._known - used, _now()) | since
        self._unused_since = {at: time for at, time in since.items() if at not in used}
        for backend, had in self._servers.items():
            if state.servers.get(backend) == ():
                self._last_to_leave.update(map(server_address, had))
        self._last_to_leave -= used
        self._servers, self._used, self._is_outdated = state.servers, used, True
        self._has_proxy.set()

    async def run(self, control: HAProxyControl) -> None:
        """Check tasks whenever a proxy runs, until cancelled."""
        while True:
            await self._has_proxy.wait()
            self._has_proxy.clear()
            try:
                pings = await run_in_thread_shielded(Pinger, await control.pid())
                with contextlib.closing(pings):
                    while pings.is_process_running():
                        await self._check(pings)
                        await self._end_sessions(control)
            except (FileNotFoundError, ConnectionRefusedError):
                pass  # the proxy has ended
            except OSError as error:
                log.warning("cannot check which tasks the proxy reaches: %s", error)
            self._reachability, self._is_outdated = Reachability(), True
            self._publish()

    async def _check(self, pings: Pinger) -> None:
        if self._is_outdated:
            nodes: dict[str, list[str]] = {}
            for address in self._known.union(self._unused_since):
                nodes.setdefault(self._node_of(address), []).append(address)
            self._reachability.set_addresses(nodes.values())
            self._is_outdated = False
        targets = self._reachability.ping_targets()
        self._reachability.record_ping_round(targets, await pings.ping(targets, ROUND_S))
        self._publish()

    def _publish(self) -> None:
        if (found := self._reachability.unreachable & self._known) != self.unreachable:
            self.unreachable = found
            self._notify()

    async def _end_sessions(self, control: HAProxyControl) -> None:
        ages = {at: _now() - time for at, time in self._unused_since.items()}
        # A request that is still connecting goes to another task by itself.
        lost = {at for at in self._reachability.lost_addresses if ages.get(at, 0) > CONNECT_S}
        leaving, self._last_to_leave = self._last_to_leave - self.unreachable, set()
        try:
            if leaving:
                await end_streaming_sessions(control, leaving)
            if lost:
                await end_sessions(control, lost)
        except Unavailable as error:
            log.info("cannot end sessions of the proxy: %s", error)
            return
        for at, age_s in ages.items():
            if at in lost or (at not in self._known and age_s > 2 * LOST_ROUNDS * ROUND_S):
                self._unused_since.pop(at, None)
                self._is_outdated = True


def _now() -> float:
    return asyncio.get_running_loop().time()
