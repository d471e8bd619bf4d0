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

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.errors import Unavailable
from common.model.routes import PROXY
from common.model.task import Task
from common.probes.http_probe import Response
from common.protocol.routes import RouteChange, RouteEntry
from common.waiting import wait_set
from worker.lasting_failures import LastingFailures
from worker.proxy import container, haproxy_config, plan, statistics
from worker.proxy.control import Control, NotRunning
from worker.proxy.plan import State, Wanted
from worker.proxy.route_table import Checked, RouteTable
from worker.proxy.status_check import BadResponse, ask_task, find_regression
from worker.proxy.task_checks import TaskChecks

log = logging.getLogger(__name__)

SETTLE_S = 5.0  # longest delay of an assignment's confirmation
LOAD_S = 60.0  # longest time in which a new worker has to read its files
CHECK_S = 30.0  # time between two checks whether the program was updated
_POLL_S = 0.02
_RELOADS = re.compile(r"(?m)^\d+ +master +(\d+)")  # in the answer to `show proc`


class _Worker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker process of HAProxy."""

    token: str  # its description, which no other process has
    installed: tuple[int, ...]  # see `container.installed`
    rules: str  # see `haproxy_config.rules_digest`
    state: State
    draining: frozenset[str] = frozenset()  # removed servers that may have connections


class NodeProxy:
    """This node's proxy, whether one runs or not."""

    def __init__(self, directory: Path, node_of: Callable[[str], str] = str) -> None:
        """`node_of` returns the id of the node that has the task with an address."""
        self.control = Control(directory)
        self.lags = False  # whether HAProxy may be running with an older table
        self._failures = LastingFailures()
        self._saved = directory / "state"
        self._table = RouteTable()
        self._checked = Checked()
        self._worker: _Worker | None = None
        self._installed: tuple[int, ...] = ()  # as of the last two checks, if they agree
        self._lock = asyncio.Lock()
        self._is_known = asyncio.Event()  # whether a manager has sent the table
        self._changed = asyncio.Event()
        self._settled = asyncio.Event()  # whether HAProxy has the table, or cannot get it now
        self._checks = TaskChecks(node_of, self._changed.set)

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._failures.warnings

    async def take(self, change: RouteChange) -> None:
        """Apply `change`, and wait until HAProxy has it, but at most `SETTLE_S` seconds."""
        self._table.apply(change)
        self._is_known.set()
        self.lags = True
        self._settled.clear()
        self._changed.set()
        await wait_set(self._settled, SETTLE_S)

    async def ready(self) -> None:
        """Wait until a proxy can start. Without the table, it would refuse every request."""
        await run_in_thread_shielded(self.control.prepare)
        await self._is_known.wait()

    async def start(self, start: Callable[[], Awaitable[None]], runs: Callable[[], bool]) -> None:
        """Start the container with `start`, and wait until it serves, or `runs` returns False."""
        async with self._lock:
            await self._load(await self._wanted(), start, runs)

    async def counters(self) -> list[statistics.RouteCounters]:
        """Return the counters of all routes; none if no proxy answers."""
        with contextlib.suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(SETTLE_S), self._lock:
                if self._worker is not None:
                    text = await self.control.ask(statistics.COMMAND)
                    return await read_in_thread(statistics.parse, text, self._worker.state)
        return []

    async def check_status(
        self, task: Task, address: str, *, has_failed: bool
    ) -> BadResponse | None:
        """See `find_regression`. Raises Unavailable without a proxy or its table."""

        async def ask(route: RouteEntry, server: str) -> Response:
            return await ask_task(
                pid, route, server, secure=self._table.has_certificate(route.host)
            )

        try:
            pid = await self.control.pid()
        except OSError as error:
            raise NotRunning("HAProxy does not run") from error
        if not await wait_set(self._is_known, SETTLE_S):
            raise Unavailable("no manager has sent the routes")
        entries, labels = self._table.routes_of(task.service_id), task.service_annotations.labels
        return await find_regression(entries, address, labels, ask, has_failed=has_failed)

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
            await wait_set(self._changed, pause_s)
            if now() >= check_at:
                check_at = now() + CHECK_S
                # A package manager that is still at work may have left the program unusable.
                before, seen = seen, await read_in_thread(container.installed)
                self._installed = seen if seen == before else ()
            self._changed.clear()
            try:
                async with self._lock:
                    await self._update()
                backoff.reset()
                pause_s, self.lags = CHECK_S, self._changed.is_set()
                self._failures.clear()
            except NotRunning:
                self._worker, pause_s, self.lags = None, CHECK_S, False
                self._failures.clear()
            except (Unavailable, OSError) as error:
                log.warning("cannot give the routes to the proxy: %s", error)
                self._failures.failed(
                    "the proxy may have outdated routes, tasks and certificates", error
                )
                pause_s = backoff.next_s()
            if not self._changed.is_set():
                self._settled.set()

    async def _wanted(self) -> Wanted:
        while self._checked.given is not self._table.certificates:
            await run_in_thread_shielded(self._checked.update, self._table.certificates)
        return self._table.wanted(self._checked.pems)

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
                if (state := plan.next_state(worker.state, wanted)) is not None:
                    await self._change(worker, state, wanted)
                    return
            except NotRunning:
                raise
            except Unavailable as error:
                log.warning("reloading the proxy: %s", error)
        await self._load(wanted, self._reload)

    async def _change(self, worker: _Worker, state: State, wanted: Wanted) -> None:
        state = plan.avoid(state, self._checks.unreachable)
        if state == worker.state and not worker.draining:
            self._checks.follow(state, ())
            return
        await self._set_worker(None)  # after a crash or an error, HAProxy's state is unknown
        for command in plan.commands(worker.state, state, wanted, worker.draining):
            await self.control.run(command)
        draining = _draining(worker, state)
        avoided = {f"{backend}/{at}" for backend, some in state.avoided.items() for at in some}
        for server in sorted(draining - avoided):
            if "deleted" in await self.control.ask(f"del server {server}"):
                draining -= {server}
        # Most commands have an empty answer, which a worker that has just ended gives, too.
        if (await self.control.info()).get("description") != worker.token:
            raise Unavailable("HAProxy has changed its worker")
        await self._set_worker(replace(worker, state=state, draining=draining))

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
                        await self.control.ask("reload", "master")
                    if await self._reloads() != before:
                        return
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise Unavailable(f"HAProxy does not reload: shoal service logs {PROXY}") from None

    async def _reloads(self) -> int:
        """Wait until the master answers, and return how often it has reloaded.

        Raises NotRunning if HAProxy has ended.
        """
        now = asyncio.get_running_loop().time
        start = now()
        while True:
            try:
                if found := _RELOADS.search(await self.control.ask("show proc", "master")):
                    return int(found[1])
            except NotRunning:
                if now() > start + SETTLE_S:
                    raise
            except Unavailable:
                pass
            await asyncio.sleep(_POLL_S)

    async def _load(
        self,
        wanted: Wanted,
        begin: Callable[[], Awaitable[None]],
        runs: Callable[[], bool] | None = None,
    ) -> None:
        """Let `begin` start a worker, and wait until it has read `wanted`. Raises Unavailable."""
        state = plan.avoid(plan.first_state(wanted), self._checks.unreachable)
        token = os.urandom(8).hex()
        await self._set_worker(None)
        installed = await read_in_thread(container.installed)
        self._installed = ()  # earlier checks say nothing about the new worker
        files = haproxy_config.files(state, wanted, token, ipv6=container.has_ipv6())
        try:
            await run_in_thread_shielded(self.control.write, files)
            await begin()
            has_loaded = await self._has_loaded(token, runs)
        finally:
            await run_in_thread_shielded(self.control.write, {})
        if has_loaded:
            rules = haproxy_config.rules_digest()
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
            except NotRunning:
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
        if worker is None:
            await run_in_thread_shielded(lambda: self._saved.unlink(missing_ok=True))
        else:
            self._checks.follow(worker.state, worker.draining)
            await run_in_thread_shielded(self._saved.write_bytes, msgspec.msgpack.encode(worker))

    def _read_saved(self) -> _Worker | None:
        try:
            worker = msgspec.msgpack.decode(self._saved.read_bytes(), type=_Worker)
        except (OSError, msgspec.DecodeError):  # a reload replaces what is unknown
            return None
        return worker if worker.rules == haproxy_config.rules_digest() else None


def _draining(worker: _Worker, state: State) -> frozenset[str]:
    """Return the disabled servers that `worker` has after its change to `state`."""
    back = plan.added_servers(worker.state, state)
    return worker.draining.difference(back).union(plan.added_servers(state, worker.state))
