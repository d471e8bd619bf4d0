"""Runs the stop barrier: decides whom each stop waits for, and releases it afterwards."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial

from common.model import routes
from common.model.service import Service
from common.protocol.dispatcher import (
    DRAIN_S,
    Applied,
)
from common.waiting import wait_set
from manager.dispatcher.assignments.assignments import Assignments, Hold
from manager.dispatcher.assignments.endpoint_entries import Topics
from manager.dispatcher.assignments.stop_barrier import NOTICE_S, StopBarrier
from manager.dispatcher.assignments.task_lists import Proxies, is_for_traefik
from manager.dispatcher.nodes import NodeRecord, Nodes, loop_time

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

# Maximum number of seconds that a leaving node waits before it stops its containers. A node that
# has just booted is slow to confirm. The wait must end within the limit of a call, `rpc.CALL_S`.
AVOID_S = 8.0
_EARLIER_PROXIES = "those of the last leader"


class Stops:
    """The delayed stops of tasks. The barrier treats a node that leaves like such a task."""

    def __init__(self, assignments: Assignments, nodes: Nodes) -> None:
        self._assignments = assignments
        self._nodes = nodes
        self._barrier = StopBarrier()
        self._changed = asyncio.Event()  # set when the barrier's next deadline may have changed
        self._leaving: dict[str, asyncio.Event] = {}  # set when the node may stop its containers
        self._newly_leaving: list[str] = []
        self.unanswered = 0  # how many confirmations of nodes were missing when tasks were stopped

    async def run(self, on_release: Callable[[], None]) -> None:
        """Release the stops whose delay is over, until cancelled."""
        while True:
            at = self._barrier.wake_at
            self._changed.clear()
            await wait_set(self._changed, None if at is None else at - loop_time())
            for id in self._barrier.due(loop_time()):
                if id in self._leaving:
                    self._leaving[id].set()
                else:
                    self._assignments.release(id)
                    on_release()
            if late := self._barrier.late_nodes:
                self.unanswered += len(late)
                log.warning(
                    "stopping tasks, although these nodes did not confirm that they send them "
                    "no more requests: %s",
                    " ".join(sorted(set(late))),
                )
                late.clear()

    def begin(self, holds: Iterable[Hold]) -> None:
        """Start the delays, after the batch that takes the tasks out of the nodes' tables."""
        alike: dict[tuple[Topics, Proxies, float], list[str]] = {}
        for hold in holds:
            key = hold.topics, hold.proxies, self._drain_of(hold)
            alike.setdefault(key, []).append(hold.task_id)
        waits, now = cache(self._unconfirmed), loop_time()
        for (topics, proxies, drain_s), tasks in alike.items():
            polled = proxies.service_id if proxies.networks else ""
            wait_s = partial(self._notice_or, drain_s, proxies)
            is_routed = routes.NETWORK_ID in topics
            self._barrier.begin(tasks, waits(topics), now, wait_s, polled, is_routed=is_routed)
        for node_id in self._newly_leaving:
            topics = self._assignments.feed.topics(node_id)
            self._barrier.begin([node_id], waits(topics), now, lambda: DRAIN_S)
        self._newly_leaving.clear()
        self._changed.set()

    async def until_avoided(self, node_id: str) -> None:
        """Wait until the nodes have confirmed the next batch, but at most AVOID_S seconds."""
        released = self._leaving[node_id] = asyncio.Event()
        self._newly_leaving.append(node_id)
        try:
            await wait_set(released, AVOID_S)
        finally:
            self._leaving.pop(node_id, None)

    def applied(self, node_id: str, applied: Applied) -> None:
        if applied.proxy_lags:
            self._barrier.lags(node_id, loop_time())
        else:
            self.caught_up(node_id)
        self._barrier.applied(node_id, applied.sequence, loop_time())
        self._changed.set()

    def caught_up(self, node_id: str) -> None:
        if self._barrier.caught_up(node_id, loop_time()):
            self._changed.set()

    def forget(self, node_id: str) -> None:
        self._barrier.forget(node_id, loop_time())
        self._changed.set()

    def expect_polls(self, services: Iterable[Service]) -> None:
        """Make a new leader wait for the proxies that have polled the old one.

        It does not know them, so it waits as for a proxy that has just polled for the last time.
        """
        for service in filter(is_for_traefik, services):
            self.polled(service.id, _EARLIER_PROXIES)

    def polled(self, service_id: str, proxy: str) -> None:
        """Record that `proxy` has just got the list of the service's tasks from the API."""
        self._barrier.polled(service_id, proxy, loop_time())
        self._changed.set()

    def _drain_of(self, hold: Hold) -> float:
        """Return the seconds that a task continues after the nodes have confirmed."""
        connection = self._nodes.connection(self._assignments.index.node_of(hold.task_id))
        # A client that has just got the task's address from DNS has no connection yet.
        is_seen = connection is not None and connection.hello.drains and not hold.proxies.is_dnsrr
        return 0 if is_seen else DRAIN_S

    def _notice_or(self, drain_s: float, proxies: Proxies) -> float:
        """Return the seconds that proxies need if one may have the task, else `drain_s`."""
        if not proxies.networks:
            return drain_s
        is_listed = proxies.are_assumed or any(
            node.listed is None or proxies.service_id in node.listed
            for _, node in self._users(proxies.networks)
        )
        return NOTICE_S if is_listed else drain_s

    def _unconfirmed(self, topics: Topics) -> dict[str, int]:
        """Return node id -> number of the assignment that the node still has to apply."""
        waits = {}
        for node_id, node in self._users(topics):
            # Complete assignments that are still to be sent will have the next number.
            last = node.sent if self._assignments.follows(node_id) else node.sent + 1
            if node.applied < last:
                waits[node_id] = last
        return waits

    def _users(self, topics: Topics) -> Iterator[tuple[str, NodeRecord]]:
        """Yield the nodes that use one of `topics`: ids of networks, or EVERYWHERE for all nodes.

        A disconnected node may still send requests to tasks, so it is included until it is down.
        """
        for node_id in self._nodes.liveness.alive():
            if self._assignments.feed.topics(node_id) & topics:
                yield node_id, self._nodes.records[node_id]
