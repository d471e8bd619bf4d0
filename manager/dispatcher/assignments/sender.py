"""Sends assignments to the agents, and checks what the agents confirm."""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from functools import cache, partial

import msgspec

from common.model import routes
from common.model.service import Service
from common.model.task import Task
from common.protocol.dispatcher import (
    Applied,
    EncodedAssign,
    Heartbeat,
    Refused,
)
from manager.dispatcher.assignments.assignment_numbers import AssignmentNumbers
from manager.dispatcher.assignments.assignments import Hold
from manager.dispatcher.assignments.endpoint_entries import Topics
from manager.dispatcher.assignments.secret_fetcher import Ask, Providers
from manager.dispatcher.assignments.secret_values import SecretRequest
from manager.dispatcher.assignments.task_lists import ListedByDns, Proxies, is_for_traefik
from manager.dispatcher.connections import loop_time
from manager.dispatcher.session import Connection
from manager.dispatcher.shared import Shared

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

COALESCE_S = 0.002  # seconds to wait for further commits, so that their changes are sent together
SETS_MAX = 64  # maximum number of agents that get their complete assignments at the same time
# An agent that needs its complete assignments twice within this many seconds is disconnected.
RESYNC_S = 1.0
_EARLIER_PROXIES = "those of the last leader"


class AssignmentSender:
    """Decides when assignments are sent. `Assignments` decides what they contain."""

    def __init__(self, shared: Shared, *, drain_s: float, notice_s: float, ask_driver: Ask) -> None:
        self._shared = shared
        self._drain_s = drain_s
        self._notice_s = notice_s
        self.providers = Providers(ask_driver, self._provide)
        self.numbers = AssignmentNumbers()
        self.listed = ListedByDns()
        self.resynced: dict[str, float] = {}
        self.changed_tasks: dict[str, Task] = {}  # tasks that changed since the last flush
        # Connections that wait to send complete assignments.
        self.turns: asyncio.Queue[Connection] = asyncio.Queue()
        # How often a node's endpoint table or tasks differed from what was sent to it
        self.mismatches = 0
        self._is_waiting = False  # whether there are changes that wait for the next batch

    async def flush_often(self) -> None:
        """Send changes in batches. Between two batches, send the starts and stops of tasks."""
        shared = self._shared
        while True:
            try:
                async with asyncio.timeout_at(shared.pace.due_at if self._is_waiting else None):
                    await shared.dirty.wait()
                    await asyncio.sleep(COALESCE_S)
                self._is_waiting = loop_time() < shared.pace.due_at
            except TimeoutError:
                self._is_waiting = False
            shared.dirty.clear()
            if self._is_waiting:
                self._send(shared.assignments.flush_known_tasks())
            else:
                shared.pace.sent(self.flush(), loop_time())

    def _send(self, increments: Mapping[str, EncodedAssign]) -> None:
        for node_id, increment in increments.items():
            self._shared.connections.by_node[node_id].assign(self._numbered(node_id, increment))
        self._ask_drivers()

    async def grant_turns(self) -> None:
        """Let connections send complete assignments, to at most SETS_MAX agents at the same time.

        The complete assignments of one agent take 1 MB in a cluster with 10,000 nodes. Without
        this limit, thousands of agents that connect at once would delay timers and heartbeats.
        """
        places = asyncio.Semaphore(SETS_MAX)
        while True:
            connection = await self.turns.get()
            await places.acquire()
            connection.grant().add_done_callback(lambda _: places.release())
            await asyncio.sleep(0)

    def flush(self) -> set[str]:
        """Send the latest changes to the agents.

        For tasks whose stop has to wait, the delay starts now (`stop_barrier.py`). Return the
        ids of the nodes whose assignments have changed.
        """
        flush = self._shared.assignments.flush()
        self._send(flush.increments)
        for node_id in self._shared.volumes.changed():
            if node_id in self._shared.connections.by_node:
                self._shared.connections.by_node[node_id].queue(self._shared.volumes.of(node_id))
        # Send the changed assignments first, so that agents know a task before they are asked for
        # its logs.
        changed, self.changed_tasks = self.changed_tasks, {}
        for task in changed.values():
            self._shared.relay.observe(task)
        alike: dict[tuple[Topics, Proxies, float], list[str]] = {}
        for hold in flush.holds:
            key = hold.topics, hold.proxies, self._drain_of(hold)
            alike.setdefault(key, []).append(hold.task_id)
        unconfirmed = cache(self._unconfirmed)
        for (topics, proxies, drain_s), tasks in alike.items():
            polled = proxies.service_id if proxies.networks else ""
            wait_s = partial(self._notice_or, drain_s, proxies)
            is_routed = routes.NETWORK_ID in topics
            self._shared.barrier.begin(
                tasks, unconfirmed(topics), loop_time(), wait_s, polled, is_routed=is_routed
            )
            self._shared.timers.set()
        for node_id in self._shared.leaving.new():
            waits = unconfirmed(self._shared.assignments.topics(node_id))
            self._shared.barrier.begin([node_id], waits, loop_time(), lambda: self._drain_s)
            self._shared.timers.set()
        return set(flush.increments)

    def _drain_of(self, hold: Hold) -> float:
        """Return the seconds that a task continues after the nodes have confirmed."""
        node_id = self._shared.assignments.node_of(hold.task_id)
        connection = self._shared.connections.by_node.get(node_id)
        # A client that has just got the task's address from DNS has no connection yet.
        is_seen = connection is not None and connection.drains and not hold.proxies.is_dnsrr
        return 0 if is_seen else self._drain_s

    def _notice_or(self, drain_s: float, proxies: Proxies) -> float:
        """Return the seconds that proxies need if one may have the task, else `drain_s`."""
        if not proxies.networks:
            return drain_s
        topics = self._shared.assignments.topics
        nodes = (id for id in self._shared.liveness.alive() if topics(id) & proxies.networks)
        is_listed = proxies.are_assumed or self.listed.on_any(nodes, proxies.service_id)
        return self._notice_s if is_listed else drain_s

    def expect_polls(self, services: Iterable[Service]) -> None:
        """Make a new leader wait for the proxies that have polled the old one.

        It does not know them, so it waits as for a proxy that has just polled for the last time.
        """
        for service in filter(is_for_traefik, services):
            self.polled(service.id, _EARLIER_PROXIES)

    def polled(self, service_id: str, proxy: str) -> None:
        """Record that `proxy` has just got the list of the service's tasks from the API."""
        self._shared.barrier.polled(service_id, proxy, loop_time())
        self._shared.timers.set()

    def _unconfirmed(self, topics: frozenset[str]) -> dict[str, int]:
        """Return node id -> number of the assignment that the node still has to apply.

        Only nodes that use one of `topics` count: ids of networks, or EVERYWHERE for all nodes. A
        disconnected node may still send requests to tasks, so it is included until it is down.
        """
        waits = {}
        for node_id in self._shared.liveness.alive():
            if self._shared.assignments.topics(node_id) & topics:
                last = self.numbers.last(node_id)
                if not self._shared.assignments.follows(node_id):
                    last += 1  # the node's complete assignments will have this number
                if not self.numbers.has_applied(node_id, last):
                    waits[node_id] = last
        return waits

    def _numbered(self, node_id: str, assign: EncodedAssign) -> EncodedAssign:
        return msgspec.structs.replace(assign, sequence=self.numbers.next(node_id))

    def complete(self, node_id: str, digest: str) -> EncodedAssign:
        complete = self._numbered(node_id, self._shared.assignments.connect(node_id, digest))
        self._ask_drivers()
        return complete

    def _ask_drivers(self) -> None:
        for want in self._shared.assignments.wants():
            self.providers.want(want)

    def _provide(self, want: SecretRequest, value: bytes | str) -> None:
        self._shared.assignments.provide(want, value)
        self._shared.dirty.set()

    def on_heartbeat(self, connection: Connection, beat: Heartbeat) -> None:
        connection.answer_heartbeat()
        node_id = connection.node_id
        if not beat.proxy_lags and self._shared.barrier.caught_up(node_id, loop_time()):
            self._shared.timers.set()
        if beat.digest and beat.sequence == self.numbers.last(node_id):
            expected = self._shared.assignments.digest(node_id)
            if expected and beat.digest != expected:
                log.warning(
                    "the network table of node %s differs from the one that it was sent; "
                    "sending it again",
                    node_id,
                )
                self.mismatches += 1
                self.resync(connection)

    def on_applied(self, node_id: str, applied: Applied) -> None:
        sequence = applied.sequence
        if self.numbers.apply(node_id, sequence):
            self.listed.take(node_id, applied.listed)
            is_last = sequence == self.numbers.last(node_id)
            if is_last and self._shared.pace.applied(node_id, loop_time()) and self._is_waiting:
                self._shared.dirty.set()
            if applied.proxy_lags:
                self._shared.barrier.lags(node_id, loop_time())
            else:
                self._shared.barrier.caught_up(node_id, loop_time())
            self._shared.barrier.applied(node_id, sequence, loop_time())
            self._shared.timers.set()

    def resync(self, connection: Connection) -> None:
        now = loop_time()
        if now - self.resynced.get(connection.node_id, -RESYNC_S) < RESYNC_S:
            connection.end(Refused(reason="the node needs its complete assignments too often"))
        self.resynced[connection.node_id] = now
        connection.resync()
