"""Carries out the rules of `liveness.py`: sets nodes to DOWN, and later their tasks to ORPHANED."""

import asyncio
import datetime as dt
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from common.clock import Clock
from common.loop_lag import EventLoopLag
from common.model.node import Node, NodeState
from common.waiting import wait_for_event
from manager.dispatcher import node_status
from manager.dispatcher.node_registry import NodeRegistry, event_loop_time
from manager.store.store import Store

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

ORPHAN_S = 24 * 3600.0
# Minimum number of seconds that a daemon may take to restart, while its containers continue to run
RESTART_S = 10.0
DOWN_AT_ONCE = 200  # maximum number of nodes that one transaction sets to DOWN
NAMED_MAX = 20  # maximum number of lost nodes named in one log line
LOOKS = 4  # number of searches for silent nodes in each heartbeat period
PROBES_MAX = 500  # maximum number of silent nodes whose listeners are checked at the same time

TakesConnections = Callable[[str, float], Awaitable[bool]]


class HeartbeatMonitor:
    """Watches for silent nodes. Time in which this manager was too busy does not count."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        nodes: NodeRegistry,
        *,
        orphan_s: float,
        takes_connections: TakesConnections,
        on_down: Callable[[str], None],
    ) -> None:
        """`on_down` gets the id of each lost node. `Dispatcher` explains the other arguments."""
        self._store = store
        self._clock = clock
        self._records, self._liveness = nodes.records, nodes.liveness
        self._registering = nodes.registering
        self._orphan_s = orphan_s
        self._on_down = on_down
        self._new_period = asyncio.Event()
        self._takes_connections = takes_connections
        self._lateness = EventLoopLag()
        self._asked: set[str] = set()  # nodes whose listeners are being checked

    def set_period(self, period_s: float) -> bool:
        """Set the time between heartbeats. Return whether it has changed."""
        if period_s == self._liveness.period_s:
            return False
        self._liveness.period_s = period_s
        self._new_period.set()
        return True

    def expect_node(self, node: Node, *, starting: bool) -> None:
        """Take over a node from the last leader."""
        if node.status.state is NodeState.DOWN:
            down = self._clock.now() - (node.status.down_since or node.updated_at)
            self._records[node.id].down_since = event_loop_time() - max(down.total_seconds(), 0.0)
        else:
            self._liveness.expect_node(node.id, self._listening_s(), starting=starting)

    def mark_alive(self, node_id: str) -> None:
        """Record a sign of life of a node."""
        self._liveness.mark_alive(node_id, self._listening_s())
        self._records[node_id].down_since = None

    def grant_restart_grace(self, node_id: str) -> None:
        """Give a node the time to restart its daemon."""
        self._records[node_id].end_session()  # later messages would cancel the extra time
        self._liveness.extend_deadline(
            node_id, self._listening_s() + max(RESTART_S, self._liveness.grace_s)
        )

    def mark_down(self, node_id: str) -> None:
        """Treat a node as down from now on. The caller stores this."""
        self._liveness.forget_node(node_id)
        self._records[node_id].down_since = event_loop_time()
        self._records[node_id].end_session()
        self._on_down(node_id)

    def silent_nodes(self) -> list[str]:
        return self._liveness.silent_nodes(self._listening_s())

    def _listening_s(self) -> float:
        """Return the current time, minus the time in which this manager was too busy to listen."""
        now = event_loop_time()
        return now - self._lateness.total_lag_s(now)

    async def probe_silent_nodes(self) -> None:
        """Give more time to silent nodes whose listeners accept connections, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                look_s = self._liveness.period_s / LOOKS
                self._lateness.record_tick(event_loop_time(), event_loop_time() + look_s)
                await asyncio.sleep(look_s)
                view = self._store.view()
                for node_id in self._liveness.nodes_to_probe(self._listening_s()):
                    node = view.get(Node, node_id)
                    if node is None or not node.listener or node_id in self._asked:
                        continue
                    if len(self._asked) < PROBES_MAX:
                        self._asked.add(node_id)
                        group.create_task(self._probe(node_id, node.listener), name="silent node")

    async def _probe(self, node_id: str, listener: str) -> None:
        # The time limit is long, because this manager may be so busy that it notices the connection
        # late. If the node was declared lost meanwhile, the result has no effect.
        if await self._takes_connections(listener, 2 * self._liveness.grace_s):
            self._liveness.mark_busy(node_id, self._listening_s())
        self._asked.discard(node_id)

    async def run(self) -> None:
        """Act on the nodes' deadlines until cancelled. Raises the errors of Store.update."""
        while True:
            wait_s = self._liveness.grace_s  # no deadline that is set meanwhile comes sooner
            if (lost_at := self._liveness.wake_at) is not None:
                # One millisecond more, because rounding could end the wait just too early
                wait_s = min(wait_s, lost_at - self._listening_s() + 0.001)
            self._new_period.clear()
            await wait_for_event(self._new_period, wait_s)
            # These wait for this leader. A DOWN after their READY would last for the whole session.
            for node_id in self._registering:
                self.mark_alive(node_id)
            if lost := self._liveness.pop_lost_nodes(self._listening_s()):
                await self._set_down(lost)
            await self._orphan()

    async def _set_down(self, lost: list[str]) -> None:
        for node_id in lost:
            self.mark_down(node_id)
        grace = dt.timedelta(seconds=self._liveness.loss_grace_s)
        # A node that is in `_liveness` again has come back, and must stay READY.
        for first in range(0, len(lost), DOWN_AT_ONCE):
            some = lost[first : first + DOWN_AT_ONCE]
            gone = (id for id in some if id not in self._liveness)
            await self._store.update(
                partial(node_status.set_down, node_ids=gone, now=self._clock.now(), grace=grace)
            )
        more = f" and {len(lost) - NAMED_MAX} more" if len(lost) > NAMED_MAX else ""
        log.warning("nodes are down: %s%s", " ".join(lost[:NAMED_MAX]), more)

    async def _orphan(self) -> None:
        long_ago = event_loop_time() - self._orphan_s
        for node_id, node in list(self._records.items()):
            if node.down_since is not None and node.down_since <= long_ago:
                node.down_since = None
                orphan = partial(
                    node_status.mark_tasks_orphaned, node_id=node_id, now=self._clock.now()
                )
                while await self._store.update(orphan):
                    pass
