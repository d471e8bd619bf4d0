"""Delays a task's stop until no node sends it new requests any more.

Each node balances requests by its own copy of the endpoint table, and learns of a change a moment
after the leader. If a task stopped at once, requests from nodes with an old copy would fail in
every rolling update. So the task is first taken out of the tables, and stopped afterwards. A
node holds this up for 10 seconds if it is silent, and for a minute at most if it is only slow.

    begin ── nodes have confirmed, and proxies have polled (or are late) ──► drain ──► released

A node that sees its tasks' connections does the drain itself
(`worker/agent/connection_draining.py`).

Does no I/O. Nodes are identified by id, and times are in seconds. A node's sequence numbers
continue in its next session, so each confirmation covers all earlier assignments, too.

A node whose HAProxy is slow to take a change confirms all the same, so that its own tasks are not
held up, and says that its proxy lags. Tasks with routes then wait until it has caught up.

A proxy that polls the API for the tasks of a service confirms nothing. But the leader answers its
polls, and so knows from when on the proxy can know of a stop.
"""

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping

from common.protocol.timeouts import ANSWER_S

# In seconds. Replaces `DRAIN_S` if proxies choose tasks themselves, from DNS or the API's list of
# tasks (`proxy_detection.py`). Many proxies update their list once a second. Docker waits as long.
NOTICE_S = 2.0
# A proxy that has not polled for this many seconds counts as gone. Traefik's default period is 15.
POLL_S = 20.0
LAG_S = 60.0  # a node or its HAProxy that has lagged for so many seconds holds up no stop any more


class _Batch:
    """Tasks whose stop waits for confirmations of the same nodes."""

    def __init__(
        self, tasks: Iterable[str], nodes: Iterable[str], drain_s: Callable[[], float], now: float
    ) -> None:
        self.began_at = now
        self.tasks = tuple(tasks)
        self.drain_s = drain_s
        self.nodes = dict.fromkeys(nodes)
        self.proxies: set[str] = set()  # those that have not polled since the stop began
        self.is_routed = False
        self.draining = False


class StopBarrier:
    """Tracks the tasks whose stop is delayed, and the nodes whose confirmation is missing."""

    def __init__(self, deadline_s: float = ANSWER_S) -> None:
        """`deadline_s` is long, as the kernel of a blocked daemon continues to send requests."""
        self._deadline_s = deadline_s
        # Node id -> (number of the assignment to confirm, batch), ordered by this number.
        self._waiting: dict[str, deque[tuple[int, _Batch]]] = {}
        # Service id -> proxy -> the batches that wait for its next poll
        self._polls: dict[str, dict[str, list[_Batch]]] = {}
        # (service id, proxy) -> time of the last poll, the oldest first
        self._polled_at: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._lagging: dict[str, float] = {}  # node id -> end of the wait for its HAProxy
        self._heard_at: dict[str, float] = {}  # node id -> time of its last heartbeat
        self._held: dict[_Batch, None] = {}  # those that wait only for such nodes
        # When to stop waiting for a batch of tasks: a heap of (time, counter, draining, batch).
        # `draining`: no confirmation is awaited any more, and the tasks complete their last
        # requests. The counter keeps the order of equal times.
        self._timers: list[tuple[float, int, bool, _Batch]] = []
        self._order = 0
        # Ids of nodes that did not confirm an assignment in time. A node is added again each time
        # this happens.
        self.late_nodes: list[str] = []

    def delay_stops(
        self,
        tasks: Iterable[str],
        sequences: Mapping[str, int],
        now: float,
        drain_s: Callable[[], float],
        service_id: str = "",
        *,
        is_routed: bool = False,
    ) -> None:
        """Delay the stop of `tasks`: wait for the confirmations, then `drain_s()` seconds more.

        `drain_s` is called only then, because the confirmations tell whether proxies need time.
        `sequences` maps the id of each node to the number of the assignment that it must confirm.
        With `service_id`, also wait for the next poll of each proxy that polls this service.
        With `is_routed`, also wait while the HAProxy of a node lags.
        """
        batch = _Batch(tasks, sequences, drain_s, now)
        batch.is_routed = is_routed
        for node_id, sequence in sequences.items():
            self._waiting.setdefault(node_id, deque()).append((sequence, batch))
        for proxy, batches in self._polls.get(service_id, {}).items():
            batch.proxies.add(proxy)
            batches.append(batch)
        if batch.nodes:
            self._push(now + self._deadline_s, batch)
        self._drain_if_ready(batch, now)

    def on_proxy_polled(self, service_id: str, proxy: str, now: float) -> None:
        """Record that `proxy` has got the present list of the service's tasks."""
        self._stop_waiting(service_id, proxy, now)
        self._polls.setdefault(service_id, {})[proxy] = []
        self._polled_at[service_id, proxy] = now

    def on_applied(self, node_id: str, sequence: int, now: float) -> None:
        """Record that the node's kernel has all changes of the assignments up to `sequence`."""
        waiting = self._waiting.get(node_id)
        while waiting and waiting[0][0] <= sequence:
            self._satisfied(waiting.popleft()[1], node_id, now)
        if not waiting:
            self._waiting.pop(node_id, None)

    def on_heartbeat(self, node_id: str, now: float) -> None:
        """Record that the node's daemon works, so that its confirmations will come."""
        self._heard_at[node_id] = now

    def on_proxy_lagging(self, node_id: str, now: float) -> None:
        """Record that the node's HAProxy may still send requests to tasks that are to stop."""
        self._lagging.setdefault(node_id, now + LAG_S)

    def is_proxy_lagging(self, node_id: str) -> bool:
        return node_id in self._lagging

    def on_proxy_caught_up(self, node_id: str, now: float) -> bool:
        """Record that the node's HAProxy does not lag. Return whether it did."""
        if self._lagging.pop(node_id, None) is None:
            return False
        for batch in list(self._held):
            self._drain_if_ready(batch, now)
        return True

    def forget_node(self, node_id: str, now: float) -> None:
        """Stop waiting for a node that is down or was removed."""
        self._heard_at.pop(node_id, None)
        self.on_proxy_caught_up(node_id, now)
        for _, batch in self._waiting.pop(node_id, ()):
            self._satisfied(batch, node_id, now)

    def tasks_ready_to_stop(self, now: float) -> list[str]:
        """Return the tasks whose delay is over, so that they can be stopped now.

        If nodes did not confirm in time, stop waiting for them, and add them to `late_nodes`.
        """
        while (gone_at := self._proxy_gone_at) is not None and gone_at <= now:
            self._stop_waiting(*next(iter(self._polled_at)), now)
        released: list[str] = []
        while self._timers and self._timers[0][0] <= now:
            _, _, draining, batch = heapq.heappop(self._timers)
            if draining:
                released += batch.tasks
            elif (until := self._patience_end(batch)) > now:
                self._push(until, batch)
            else:
                self.late_nodes += batch.nodes
                batch.nodes.clear()
                self._drain_if_ready(batch, now)
        return released

    @property
    def wake_at(self) -> float | None:
        """Return the time at which `tasks_ready_to_stop` has to be called next, or None."""
        times = (self._timers[0][0] if self._timers else None, self._proxy_gone_at)
        return min((at for at in times if at is not None), default=None)

    @property
    def _proxy_gone_at(self) -> float | None:
        return next((at + POLL_S for at in self._polled_at.values()), None)

    def _patience_end(self, batch: _Batch) -> float:
        """Return until when the nodes that have not confirmed count as slow, and not as silent."""
        heard_at = max((self._heard_at.get(id, -math.inf) for id in batch.nodes), default=-math.inf)
        return min(heard_at + self._deadline_s, batch.began_at + LAG_S)

    def _stop_waiting(self, service_id: str, proxy: str, now: float) -> None:
        """Forget a proxy of a service, and continue with the batches that waited for it."""
        if self._polled_at.pop((service_id, proxy), None) is None:
            return
        for batch in self._polls[service_id].pop(proxy):
            batch.proxies.remove(proxy)
            self._drain_if_ready(batch, now)
        if not self._polls[service_id]:
            del self._polls[service_id]

    def _satisfied(self, batch: _Batch, node_id: str, now: float) -> None:
        batch.nodes.pop(node_id, None)
        self._drain_if_ready(batch, now)

    def _drain_if_ready(self, batch: _Batch, now: float) -> None:
        if batch.nodes or batch.proxies or batch.draining:
            return
        if batch.is_routed and (until := max(self._lagging.values(), default=now)) > now:
            self._held[batch] = None
            self._push(until, batch)
        else:
            self._held.pop(batch, None)
            batch.draining = True
            self._push(now + batch.drain_s(), batch)

    def _push(self, at: float, batch: _Batch) -> None:
        self._order += 1
        heapq.heappush(self._timers, (at, self._order, batch.draining, batch))
