"""Keeps this node's HAProxy in step with the route table.

Changes go through HAProxy's socket, so they cut no connection. If that fails, or the configuration
must change, HAProxy reloads: a new worker process reads new files, while the old one finishes its
connections. The files exist only for that moment, because they contain keys.

HAProxy continues while no daemon runs. The next daemon reads its state from a file.
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from common import trial_cluster
from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.errors import Unavailable
from common.model.proxy_network import PROXY
from common.model.task import Task
from common.probes.http_probe import ProbeResponse
from common.protocol.dispatcher import Assign
from common.protocol.route_table import RouteChange, RouteEntry
from common.waiting import wait_for_event
from worker.failure_warnings import PersistentFailures
from worker.proxy import haproxy_config, haproxy_container, haproxy_state, statistics
from worker.proxy.haproxy_control import HAProxyControl, HAProxyNotRunning
from worker.proxy.haproxy_state import DesiredRoutes, HAProxyState
from worker.proxy.http_status_check import BadResponse, find_status_regression, probe_task
from worker.proxy.reachability_checker import ReachabilityChecker
from worker.proxy.route_table import RouteTable, ValidCertificateCache
from worker.runtime.cgroups.machine_memory import machine_memory

log = logging.getLogger(__name__)

SETTLE_S = 5.0  # longest delay of an assignment's confirmation
LOAD_S = 60.0  # longest time in which a new worker has to read its files
CHECK_S = 30.0  # time between two checks whether the program was updated
# Until a reload, each disabled server takes 4 KB, and a sticky route searches through its own.
# A lower limit would leave more old workers, each of which stays for its last WebSocket.
DRAINED_MAX = 1000
_POLL_S = 0.02
_RELOADS = re.compile(r"(?m)^\d+ +master +(\d+)")  # in the answer to `show proc`


class _Worker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker process of HAProxy."""

    token: str  # its description, which no other process has
    installed: tuple[int, ...]  # see `haproxy_container.haproxy_fingerprint`
    rules: str  # see `haproxy_config.config_template_digest`
    state: HAProxyState
    draining: frozenset[str] = frozenset()  # disabled servers that may have sessions
    drained: frozenset[str] = frozenset()  # all other disabled servers


class NodeProxy:
    """This node's proxy, whether one runs or not."""

    def __init__(self, directory: Path, node_of: Callable[[str], str] = str) -> None:
        """`node_of` returns the id of the node that has the task with an address."""
        self.control = HAProxyControl(directory)
        self.lags = False  # whether HAProxy may be running with an older table
        self._failures = PersistentFailures()
        self._saved = directory / "state"
        self._table = RouteTable()
        self._checked = ValidCertificateCache()
        self._worker: _Worker | None = None
        self._loaded: tuple[
            RouteEntry, ...
        ] = ()  # from which the worker's state was made, if known
        self._installed: tuple[int, ...] = ()  # as of the last two checks, if they agree
        self._lock = asyncio.Lock()
        self._is_known = asyncio.Event()  # whether a manager has sent the table
        self._changed = asyncio.Event()
        self._settled = asyncio.Event()  # whether HAProxy has the table, or cannot get it now
        self._checks = ReachabilityChecker(node_of, self._changed.set)

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._failures.warnings

    async def apply_assignment(self, assign: Assign) -> None:
        if assign.routes:
            await self.apply_change(assign.routes)

    async def apply_change(self, change: RouteChange) -> None:
        """Apply `change`, and wait until HAProxy has it, but at most `SETTLE_S` seconds."""
        self._table.apply(change)
        self._is_known.set()
        self.lags = True
        self._settled.clear()
        self._changed.set()
        await wait_for_event(self._settled, SETTLE_S)

    async def wait_ready(self) -> None:
        """Wait until a proxy can start. Without the table, it would refuse every request."""
        await run_in_thread_shielded(self.control.prepare_directory)
        await self._is_known.wait()

    async def start(self, start: Callable[[], Awaitable[None]], runs: Callable[[], bool]) -> None:
        """Start the container with `start`, and wait until it serves, or `runs` returns False."""
        async with self._lock:
            await self._load(await self._wanted(), start, runs)

    async def route_counters(self) -> list[statistics.RouteCounters]:
        """Return the counters of all routes; none if no proxy answers."""
        with contextlib.suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(SETTLE_S), self._lock:
                if self._worker is None:
                    return []
                state = self._worker.state
                text = await self.control.request(statistics.COMMAND)
            return await read_in_thread(statistics.parse_route_counters, text, state)
        return []

    async def check_http_status(
        self, task: Task, address: str, *, has_failed: bool, has_sidecars: bool = False
    ) -> BadResponse | None:
        """See `find_status_regression`. Raises Unavailable without a proxy or its table."""

        async def ask(route: RouteEntry, server: str) -> ProbeResponse:
            return await probe_task(
                pid, route, server, secure=self._table.has_certificate(route.host)
            )

        pid = await self._master_pid()
        if not await wait_for_event(self._is_known, SETTLE_S):
            raise Unavailable("no manager has sent the routes")
        # If the old task had to stop first, there may be no good response to compare with.
        has_failed |= task.stops_first
        entries, labels = (
            self._table.service_routes(task.service_id),
            task.service_annotations.labels,
        )
        return await find_status_regression(
            entries, address, labels, ask, has_failed=has_failed, has_sidecars=has_sidecars
        )

    async def _master_pid(self) -> int:
        """Raises HAProxyNotRunning. Waits for a reload, in which the master refuses connections."""
        now = asyncio.get_running_loop().time
        deadline = now() + SETTLE_S
        while True:
            try:
                return await self.control.pid()
            except OSError as error:
                may_reload = self._worker is not None or self._lock.locked()
                if not may_reload or now() >= deadline:
                    raise HAProxyNotRunning("HAProxy does not run") from error
            await asyncio.sleep(_POLL_S)

    async def run(self) -> None:
        """Send changes to HAProxy until cancelled."""
        if not self._saved.exists():
            await self._is_known.wait()
        async with self._lock:
            self._worker = await read_in_thread(self._read_saved)
        self._changed.set()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._checks.run(self.control), name="checks of routed tasks")
            await self._send_changes()

    async def _send_changes(self) -> None:
        backoff, pause_s, seen = Backoff(1.0, CHECK_S), CHECK_S, self._installed
        now = asyncio.get_running_loop().time
        check_at = now() + CHECK_S
        while True:
            await wait_for_event(self._changed, pause_s)
            if now() >= check_at:
                check_at = now() + CHECK_S
                # A package manager that is still at work may have left the program unusable.
                before, seen = seen, await read_in_thread(haproxy_container.haproxy_fingerprint)
                self._installed = seen if seen == before else ()
            self._changed.clear()
            try:
                async with self._lock:
                    await self._update()
                backoff.reset()
                pause_s, self.lags = CHECK_S, self._changed.is_set()
                self._failures.clear()
            except HAProxyNotRunning:
                self._worker, pause_s, self.lags = None, CHECK_S, False
                self._failures.clear()
            except (Unavailable, OSError) as error:
                log.warning("cannot give the routes to the proxy: %s", error)
                self._failures.record_failure(
                    "the proxy may have outdated routes, tasks and certificates", error
                )
                pause_s = backoff.next_delay_s()
            if not self._changed.is_set():
                self._settled.set()

    async def _wanted(self) -> DesiredRoutes:
        while self._checked.given is not self._table.certificates:
            await run_in_thread_shielded(self._checked.update, self._table.certificates)
        wanted = self._table.desired_routes(self._checked.pems)
        return replace(wanted, unreachable=self._checks.unreachable)

    async def _update(self) -> None:
        is_known = self._is_known.is_set()
        wanted, worker = await self._wanted(), self._worker
        token = (await self.control.info()).get("description")
        if not is_known:  # no manager has answered since the daemon started
            if worker and worker.token == token:
                await self._change(worker, worker.state, wanted)
            return
        if worker and worker.token == token and self._installed in ((), worker.installed):
            try:
                state = haproxy_state.next_state(worker.state, wanted, self._loaded)
                if state is not None and len(worker.drained) <= DRAINED_MAX:
                    await self._change(worker, state, wanted)
                    self._loaded = wanted.routes
                    return
            except HAProxyNotRunning:
                raise
            except Unavailable as error:
                log.warning("reloading the proxy: %s", error)
        await self._load(wanted, self._reload)

    async def _change(self, worker: _Worker, state: HAProxyState, wanted: DesiredRoutes) -> None:
        state = haproxy_state.exclude_unreachable(state, self._checks.unreachable)
        if state == worker.state and not worker.draining:
            self._checks.track_servers(state, ())
            return
        await self._set_worker(None)  # after a crash or an error, HAProxy's state is unknown
        disabled = worker.draining | worker.drained
        for command in haproxy_state.commands_for_update(worker.state, state, wanted, disabled):
            await self.control.run_command(command)
        disabled = haproxy_state.disabled_servers(worker.state, state, disabled)
        draining = await self._with_sessions(disabled - worker.drained)
        # Most commands have an empty answer, which a worker that has just ended gives, too.
        if (await self.control.info()).get("description") != worker.token:
            raise Unavailable("HAProxy has changed its worker")
        drained = disabled - draining
        await self._set_worker(replace(worker, state=state, draining=draining, drained=drained))

    async def _with_sessions(self, servers: frozenset[str]) -> frozenset[str]:
        """Return those of `servers` that have sessions. Raises Unavailable."""
        busy: set[str] = set()
        for backend in sorted({server.partition("/")[0] for server in servers}):
            text = await self.control.request(statistics.servers_command(backend))
            busy |= statistics.parse_busy_servers(text)
        return servers & busy

    async def _reload(self) -> None:
        """Ask for a reload until the master has counted it. Raises Unavailable.

        The master restarts itself after each reload, and loses a command that comes meanwhile. One
        reload too many would do harm, too: it would undo the changes that follow the first.
        """
        try:
            async with asyncio.timeout(LOAD_S):
                before = await self._reloads()
                while True:
                    # HAProxy 2.6 closes the connection; later versions answer when they are done.
                    with contextlib.suppress(Unavailable):
                        await self.control.request("reload", "master")
                    if await self._reloads() != before:
                        return
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise Unavailable(f"HAProxy does not reload: shoal service logs {PROXY}") from None

    async def _reloads(self) -> int:
        """Wait until the master answers, and return how often it has reloaded.

        Raises HAProxyNotRunning if HAProxy has ended.
        """
        now = asyncio.get_running_loop().time
        start = now()
        while True:
            try:
                if found := _RELOADS.search(await self.control.request("show proc", "master")):
                    return int(found[1])
            except HAProxyNotRunning:
                if now() > start + SETTLE_S:
                    raise
            except Unavailable:
                pass
            await asyncio.sleep(_POLL_S)

    async def _load(
        self,
        wanted: DesiredRoutes,
        begin: Callable[[], Awaitable[None]],
        runs: Callable[[], bool] | None = None,
    ) -> None:
        """Let `begin` start a worker, and wait until it has read `wanted`. Raises Unavailable."""
        state = haproxy_state.exclude_unreachable(
            haproxy_state.initial_state(wanted), self._checks.unreachable
        )
        token = os.urandom(8).hex()
        await self._set_worker(None)
        installed = await read_in_thread(haproxy_container.haproxy_fingerprint)
        self._installed = ()  # earlier checks say nothing about the new worker
        files = haproxy_config.render_files(
            state,
            wanted,
            token,
            ipv6=haproxy_container.has_ipv6(),
            memory=machine_memory(),
            is_trial=trial_cluster.DAEMON_VARIABLE in os.environ,
        )
        try:
            await run_in_thread_shielded(self.control.write_files, files)
            await begin()
            has_loaded = await self._has_loaded(token, runs)
        finally:
            await run_in_thread_shielded(self.control.write_files, {})
        if has_loaded:
            rules = haproxy_config.config_template_digest()
            worker = _Worker(token=token, installed=installed, rules=rules, state=state)
            await self._set_worker(worker)

    async def _has_loaded(self, token: str, runs: Callable[[], bool] | None) -> bool:
        """Wait for the worker with `token`. Return False if the container has ended before."""
        now = asyncio.get_running_loop().time
        start = now()
        while runs is None or runs():
            try:
                if (await self.control.info()).get("description") == token:
                    return True
            except HAProxyNotRunning:
                if runs is None and now() > start + SETTLE_S:  # it has ended instead of reloading
                    raise
            except Unavailable:
                pass
            if now() > start + LOAD_S:
                raise Unavailable(f"HAProxy has not loaded its files: shoal service logs {PROXY}")
            await asyncio.sleep(_POLL_S)
        return False

    async def _set_worker(self, worker: _Worker | None) -> None:
        self._worker = worker
        self._loaded = ()
        if worker is None:
            await run_in_thread_shielded(lambda: self._saved.unlink(missing_ok=True))
        else:
            self._checks.track_servers(worker.state, worker.draining)
            await run_in_thread_shielded(self._saved.write_bytes, msgspec.msgpack.encode(worker))

    def _read_saved(self) -> _Worker | None:
        try:
            worker = msgspec.msgpack.decode(self._saved.read_bytes(), type=_Worker)
        except (OSError, msgspec.DecodeError):  # a reload replaces what is unknown
            return None
        return worker if worker.rules == haproxy_config.config_template_digest() else None
