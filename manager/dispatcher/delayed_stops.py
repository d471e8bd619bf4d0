"""Runs the stop barrier: decides whom each stop waits for, and releases it afterwards."""

import asyncio
import logging
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from functools import cache, partial

from common.model import proxy_network
from common.model.service import Service
from common.model.task import Task
from common.protocol.dispatcher import (
    DRAIN_S,
    Applied,
)
from common.waiting import at_most, wait_for_event
from manager.dispatcher.assignments.assignments import Assignments, DelayedStop
from manager.dispatcher.assignments.endpoint_entries import Topics
from manager.dispatcher.assignments.proxy_detection import PossibleProxies, has_traefik_labels
from manager.dispatcher.assignments.stop_barrier import NOTICE_S, StopBarrier
from manager.dispatcher.node_registry import NodeRecord, NodeRegistry, event_loop_time

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

# Maximum number of seconds that a leaving node waits before it stops its containers. A node that
# has just booted is slow to confirm. The wait must end within the limit of a call, `rpc.CALL_S`.
AVOID_S = 8.0
_POLL_S = 0.02
_INHERITED_PROXIES = "those of the last leader"


class DelayedStops:
    """The delayed stops of tasks. The barrier treats a node that leaves like such a task."""

    def __init__(
        self, assignments: Assignments, nodes: NodeRegistry, silent_nodes: Callable[[], list[str]]
    ) -> None:
        self._assignments = assignments
        self._nodes = nodes
        self._silent_nodes = silent_nodes
        self._barrier = StopBarrier()
        self._changed = asyncio.Event()  # set when the barrier's next deadline may have changed
        self._leaving: dict[str, asyncio.Event] = {}  # set when the node may stop its containers
        self._newly_leaving: list[str] = []
        self._batches = 0  # how many were sent
        self.unanswered = 0  # how many confirmations of nodes were missing when tasks were stopped

    async def run(self, on_release: Callable[[], None]) -> None:
        """Release the stops whose delay is over, until cancelled."""
        while True:
            at = self._barrier.wake_at
            self._changed.clear()
            await wait_for_event(self._changed, None if at is None else at - event_loop_time())
            for id in self._barrier.tasks_ready_to_stop(event_loop_time()):
                if id in self._leaving:
                    self._leaving[id].set()
                else:
                    self._assignments.release_delayed_stop(id)
                    on_release()
            if late := self._barrier.late_nodes:
                self.unanswered += len(late)
                log.warning(
                    "stopping tasks, although these nodes did not confirm that they send them "
                    "no more requests: %s",
                    " ".join(sorted(set(late))),
                )
                late.clear()

    def start_delays(self, holds: Iterable[DelayedStop]) -> None:
        """Start the delays, after the batch that takes the tasks out of the nodes' tables."""
        self._batches += 1
        alike: dict[tuple[Topics, PossibleProxies, float, frozenset[str]], list[str]] = {}
        unawaited = cache(partial(self._unawaited_nodes, cache(self._silent_nodes)))
        for hold in holds:
            task = self._assignments.index.tasks.get(hold.task_id)
            skipped = unawaited(task.service_id) if task else frozenset()
            key = hold.topics, hold.proxies, max(hold.linger_s, self._drain_of(hold)), skipped
            alike.setdefault(key, []).append(hold.task_id)
        waits, now = cache(self._unconfirmed), event_loop_time()
        for (topics, proxies, drain_s, skipped), tasks in alike.items():
            polled = proxies.service_id if proxies.networks else ""
            wait_s = partial(self._on_confirmed, tasks, drain_s, proxies)
            is_routed = proxy_network.NETWORK_ID in topics
            self._barrier.delay_stops(
                tasks, waits(topics, skipped), now, wait_s, polled, is_routed=is_routed
            )
        for node_id in self._newly_leaving:
            topics = self._assignments.feed.node_topics(node_id)
            self._barrier.delay_stops([node_id], waits(topics), now, lambda: DRAIN_S)
        self._newly_leaving.clear()
        self._changed.set()

    async def wait_out_of_rotation(self, node_id: str) -> None:
        """Wait until the nodes have confirmed the next batch, but at most AVOID_S seconds."""
        released = self._leaving[node_id] = asyncio.Event()
        self._newly_leaving.append(node_id)
        try:
            await wait_for_event(released, AVOID_S)
        finally:
            self._leaving.pop(node_id, None)

    async def wait_until_applied(
        self, tasks: Collection[Task], node_ids: Collection[str], timeout_s: float
    ) -> None:
        """Wait until the tables of these nodes have `tasks`, but at most `timeout_s`."""

        def is_known(task: Task) -> bool:
            known = self._assignments.index.tasks.get(task.id)
            return known is not None and known.version.index >= task.version.index

        def has_applied(node_id: str, sequence: int) -> bool:
            node = self._nodes.records.get(node_id)
            is_down = self._assignments.index.is_node_down(node_id)
            return is_down or (node is not None and node.applied >= sequence)

        async with at_most(timeout_s):
            await _poll(lambda: all(map(is_known, tasks)))
            batches = self._batches
            await _poll(lambda: self._batches > batches or not self._assignments.is_dirty)
            sequences = {node_id: self.last_sent(node_id) for node_id in node_ids}
            await _poll(lambda: all(has_applied(*item) for item in sequences.items()))

    def on_applied(self, node_id: str, applied: Applied) -> None:
        if applied.proxy_lags:
            self._barrier.on_proxy_lagging(node_id, event_loop_time())
        else:
            self.on_proxy_caught_up(node_id)
        self._barrier.on_applied(node_id, applied.sequence, event_loop_time())
        self._changed.set()

    def has_old_tasks_in_rotation(self, service_ids: Container[str]) -> bool:
        """Whether a node may still give new requests to a replaced task of these services."""
        return any(id in service_ids for id in self._assignments.in_rotation.values())

    def last_sent(self, node_id: str) -> int:
        """Return the number of the assignment with which the node has all changes so far."""
        node = self._nodes.records.get(node_id)
        sent = 0 if node is None else node.sent
        return sent if self._assignments.is_subscribed(node_id) else sent + 1

    def is_behind(self, node_id: str, sequence: int) -> bool:
        """Whether the node is connected, and has yet to apply this assignment in its kernel."""
        node = self._nodes.records.get(node_id)
        if node is None or self._nodes.connection(node_id) is None:
            return False
        return node.applied < sequence

    def has_routes(self, node_id: str, sequence: int) -> bool:
        """Whether the node has confirmed that its proxy has the routes of this assignment."""
        node = self._nodes.records.get(node_id)
        if node is None or self._barrier.is_proxy_lagging(node_id):
            return False
        return node.applied >= sequence

    def on_heartbeat(self, node_id: str) -> None:
        self._barrier.on_heartbeat(node_id, event_loop_time())

    def on_proxy_caught_up(self, node_id: str) -> None:
        if self._barrier.on_proxy_caught_up(node_id, event_loop_time()):
            self._changed.set()

    def forget_node(self, node_id: str) -> None:
        self._barrier.forget_node(node_id, event_loop_time())
        self._changed.set()

    def expect_proxy_polls(self, services: Iterable[Service]) -> None:
        """Make a new leader wait for the proxies that have polled the old one.

        It does not know them, so it waits as for a proxy that has just polled for the last time.
        """
        for service in filter(has_traefik_labels, services):
            self.on_proxy_polled(service.id, _INHERITED_PROXIES)

    def on_proxy_polled(self, service_id: str, proxy: str) -> None:
        """Record that `proxy` has just got the list of the service's tasks from the API."""
        self._barrier.on_proxy_polled(service_id, proxy, event_loop_time())
        self._changed.set()

    def _drain_of(self, hold: DelayedStop) -> float:
        """Return the seconds that a task continues after the nodes have confirmed."""
        connection = self._nodes.connection(self._assignments.index.task_node_id(hold.task_id))
        # A client that has just got the task's address from DNS has no connection yet.
        is_seen = connection is not None and connection.hello.drains and not hold.proxies.is_dnsrr
        return 0 if is_seen else DRAIN_S

    def _on_confirmed(self, tasks: list[str], drain_s: float, proxies: PossibleProxies) -> float:
        for task_id in tasks:
            self._assignments.in_rotation.pop(task_id, None)
        return self._notice_or(drain_s, proxies)

    def _notice_or(self, drain_s: float, proxies: PossibleProxies) -> float:
        """Return the seconds that proxies need if one may have the task, else `drain_s`."""
        if not proxies.networks:
            return drain_s
        is_listed = proxies.are_assumed or any(
            node.listed is None or proxies.service_id in node.listed
            for _, node in self._users(proxies.networks)
        )
        return max(NOTICE_S, drain_s) if is_listed else drain_s

    def _unawaited_nodes(self, silent: Callable[[], list[str]], service_id: str) -> frozenset[str]:
        """Return the silent nodes, if no task of the service is left to take requests.

        The other nodes' visitors then get no answer, and a wait would only prolong that.
        """
        if not silent():
            return frozenset()
        tasks = self._assignments.index.tasks_of_service(service_id)
        is_served = any(task.status.is_up and task.desired_state.to_run for task in tasks)
        return frozenset(() if is_served else silent())

    def _unconfirmed(self, topics: Topics, skipped: Container[str] = ()) -> dict[str, int]:
        """Return node id -> number of the assignment that the node still has to apply."""
        waits = {}
        for node_id, node in self._users(topics):
            # Complete assignments that are still to be sent will have the next number.
            last = node.sent if self._assignments.is_subscribed(node_id) else node.sent + 1
            if node.applied < last and node_id not in skipped:
                waits[node_id] = last
        return waits

    def _users(self, topics: Topics) -> Iterator[tuple[str, NodeRecord]]:
        """Yield the nodes that use one of `topics`: ids of networks, or EVERYWHERE for all nodes.

        A disconnected node may still send requests to tasks, so it is included until it is down.
        """
        for node_id in self._nodes.liveness.live_nodes():
            if self._assignments.feed.node_topics(node_id) & topics:
                yield node_id, self._nodes.records[node_id]


async def _poll(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
