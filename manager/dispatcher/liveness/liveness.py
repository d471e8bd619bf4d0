"""Decides which nodes are alive, by the time of their last message.

The leader cannot tell a dead node from a slow or unreachable one. If it waits too long, the tasks
of a dead node are missing for that time. If it decides too early, it replaces healthy tasks, which
adds load just when the cluster may be overloaded. So the usual time is short, and it is longer
wherever silence has another likely cause.

Does no I/O. All times are in seconds.

               register                silent for three periods
    unknown ───────────────► alive ────────────────────────────────────► lost (the node is DOWN)
                               ▲ heard │
                               └───────┘

An unknown node that does not register is lost, too. A lost node can register again.

The times are kept only in the leader's memory, and heartbeats are not written to the store. A lost
connection alone does not matter.

After a change of the leader, nodes have twice the usual time, because they have to find the new
leader. In a large cluster they have even more time, because they get their sessions one after the
other. Managers are an exception: if the new leader gets no Raft messages from a manager either,
that node is lost after the usual time.

After a power cut, some machines start more slowly than others. So a node gets a minute or more if
no leader has heard from it since the managers were off (`startup_grace.py`).

An overloaded machine may be silent, too. So before a silent node is lost, the leader tries to
connect to its cluster listener. If that works, the node gets more time (`tcp_probe.py`). If
most nodes are silent, they are declared lost in groups (`node_loss_limit.py`).
"""

import heapq
from collections.abc import Callable

from common.protocol.timeouts import MISSED_BEATS
from manager.dispatcher.liveness.node_loss_limit import NodeLossLimit
from manager.dispatcher.liveness.startup_grace import StartingNodes

SILENT_BEATS = 1.5  # a node counts as silent after this many heartbeat periods without a message
BUSY_S = 60.0  # for this many seconds, a silent node gets more time if it accepts connections
TURN_S = 0.01  # to start all sessions, a new leader may need this many seconds per node
# Tasks are replaced only after this many seconds of silence: a fault of 10 s, the heartbeat period
# before it, and the time for a new session after it.
REPLACE_S = 13.0
DEFAULT_PERIOD_S = 1.0
RATE_COUNT = 3
# Number of messages per second that one node may send on average. They use a few hundredths of a
# CPU core. Agents do not need to send more, because they wait until each report is committed.
MESSAGES_PER_S = 1000.0
MESSAGES_AT_ONCE = 2000
# A node may register at most RATE_COUNT times within this many heartbeat periods. A silent node is
# set to DOWN only after MISSED_BEATS periods. So a refused node can register again in time.
RATE_PERIODS = 1.6


class Liveness:
    """Tracks until when each node counts as alive."""

    def __init__(
        self, period_s: float, silent_elsewhere: Callable[[str], bool] = lambda _: False
    ) -> None:
        """`silent_elsewhere` returns whether a node is a manager that sends no Raft messages."""
        self.period_s = period_s
        self._silent_elsewhere = silent_elsewhere
        # Nodes from which this leader has not heard yet. They may get more time.
        self._expected: set[str] = set()
        # Node id -> time of the node's last message. Before the first message, this is the time at
        # which the leader began to wait for the node.
        self._heard: dict[str, float] = {}
        self._awaited: set[str] = set()  # nodes without a message since an election or a restart
        self._starting = StartingNodes()
        self._limit = NodeLossLimit()
        self._deadlines: dict[str, float] = {}
        # A heap with (time, node id). Each node has at least one item, with the node's deadline or
        # an earlier time.
        self._heap: list[tuple[float, str]] = []

    def expect_node(self, node_id: str, now: float, *, starting: bool = False) -> None:
        """Add a node that is not down, and that has to connect to this new leader.

        The node has at least twice `grace_s` to connect. But a manager that sends no Raft messages
        has only `grace_s`.

        With `starting`, the machine may still be starting. Then every node, even such a manager,
        has at least twice `grace_s`, and at least a minute (`startup_grace.py`).
        """
        self._heard[node_id] = now
        self._expected.add(node_id)
        self._awaited.add(node_id)
        if starting:
            self._starting.expect(node_id, now)
        self._set(node_id, self._starting.deadline(node_id) or now + self.grace_s)

    def mark_alive(self, node_id: str, now: float) -> None:
        """Record a message from the node."""
        self._expected.discard(node_id)
        self._awaited.discard(node_id)
        self._starting.on_connected(node_id, now)
        self._heard[node_id] = now
        self._set(node_id, now + self.grace_s)

    def nodes_to_probe(self, now: float) -> list[str]:
        """Return the silent nodes that will soon be marked down, to check their listeners.

        If no node is silent, this also resets the count of lost nodes in `node_loss_limit.py`.
        """
        last = now + self.grace_s - SILENT_BEATS * self.period_s
        found = [node_id for node_id, at in self._deadlines.items() if at <= last]
        if not found and not self._silent(now):
            self._limit.reset()
        return found

    def mark_busy(self, node_id: str, now: float) -> None:
        """Give more time to a node that accepts connections, but sends no messages.

        But do not extend the time to more than BUSY_S seconds after the node's last message, or
        after it should have started.
        """
        if node_id in self._deadlines:
            since = self._starting.deadline(node_id) or self._heard[node_id]
            until = min(now + self.grace_s, since + BUSY_S)
            self._set(node_id, max(until, self._deadlines[node_id]))

    def extend_deadline(self, node_id: str, until: float) -> None:
        """Accept the silence of a node up to the time `until`, because it announced a restart."""
        if node_id in self._deadlines:
            self._expected.discard(node_id)
            self._starting.forget(node_id)
            self._awaited.add(node_id)
            self._heard[node_id] = until - self.grace_s
            self._set(node_id, until)

    def forget_node(self, node_id: str) -> None:
        """Forget a node that was removed from the cluster or has left."""
        self._expected.discard(node_id)
        self._starting.forget(node_id)
        self._awaited.discard(node_id)
        self._deadlines.pop(node_id, None)
        self._heard.pop(node_id, None)

    def pop_lost_nodes(self, now: float) -> list[str]:
        """Forget and return the nodes that have been silent for too long.

        If most nodes are silent, some of them are returned only by later calls
        (`node_loss_limit.py`).
        """
        found: list[str] = []
        # Number of silent nodes; calculated only if a node's deadline has passed
        silent: int | None = None
        others_s = TURN_S * (len(self._expected) - 1)
        while (at := self.wake_at) is not None and at <= now:
            node_id = self._heap[0][1]
            # Other starting nodes have taken long, so this node gets more time, too.
            starts_until = self._starting.deadline(node_id)
            if starts_until is not None and starts_until > now:
                self._deadlines[node_id] = starts_until
                continue
            if node_id in self._expected and (starts_until or not self._silent_elsewhere(node_id)):
                self._expected.discard(node_id)
                until = self._heard[node_id] + 2 * self.grace_s + others_s
                # `wake_at` corrects the node's deadline in the heap.
                self._deadlines[node_id] = max(at, until)
                continue
            silent = self._silent(now) if silent is None else silent
            if not self._limit.try_declare_lost(now, silent, len(self._deadlines)):
                self._deadlines[node_id] = self._limit.next_round
                continue
            silent -= 1
            heapq.heappop(self._heap)
            del self._deadlines[node_id], self._heard[node_id]
            self._expected.discard(node_id)
            self._starting.forget(node_id)
            found.append(node_id)
        return found

    @property
    def grace_s(self) -> float:
        """Return the number of seconds after which a silent node is usually lost."""
        return MISSED_BEATS * self.period_s

    @property
    def loss_grace_s(self) -> float:
        """Return for how many seconds a lost node keeps its tasks, unless their service says.

        A period below the default asks for a quick replacement.
        """
        return max(REPLACE_S - self.grace_s, 0.0) if self.period_s >= DEFAULT_PERIOD_S else 0.0

    @property
    def wake_at(self) -> float | None:
        """Return when `pop_lost_nodes` may next return a node, or None if there are no nodes."""
        while self._heap:
            at, node_id = self._heap[0]
            deadline = self._deadlines.get(node_id)
            if deadline == at:
                return at
            heapq.heappop(self._heap)
            if deadline is not None:
                heapq.heappush(self._heap, (deadline, node_id))
        return None

    def silent_nodes(self, now: float) -> list[str]:
        """Return the nodes that are not lost yet, but would not act on an assignment now."""
        since = now - SILENT_BEATS * self.period_s
        return [id for id, at in self._heard.items() if at <= since or id in self._awaited]

    def live_nodes(self) -> list[str]:
        """Return all nodes that are not lost, whether they are connected or not."""
        return list(self._deadlines)

    def __contains__(self, node_id: str) -> bool:
        return node_id in self._deadlines

    def _silent(self, now: float) -> int:
        """Return how many nodes have sent no message for SILENT_BEATS heartbeat periods."""
        since = now - SILENT_BEATS * self.period_s
        return sum(at <= since for at in self._heard.values())

    def _set(self, node_id: str, deadline: float) -> None:
        known = self._deadlines.get(node_id)
        self._deadlines[node_id] = deadline
        # If the new deadline is later, `wake_at` will correct the heap.
        if known is None or deadline < known:
            heapq.heappush(self._heap, (deadline, node_id))


class RegistrationRateLimit:
    """Limits how often a node may register.

    An agent that registers in an endless loop would overload the leader.
    """

    def __init__(self) -> None:
        self._recent: list[float] = []

    def admit(self, now: float, heartbeat_s: float) -> bool:
        """Whether the node may register now. If so, the registration is counted."""
        self._recent = [at for at in self._recent if at > now - RATE_PERIODS * heartbeat_s]
        if len(self._recent) >= RATE_COUNT:
            return False
        self._recent.append(now)
        return True


class MessageRateLimit:
    """Limits the number of messages from one node, so that they do not overload the leader.

    A node may send MESSAGES_PER_S messages per second, and more for a short time. Each request of
    the leader allows one more, so logs and the output of processes are hardly limited here.
    """

    def __init__(self, now: float) -> None:
        self._left, self._at = float(MESSAGES_AT_ONCE), now

    def allow_reply(self) -> None:
        """Allow one more message, because the leader has sent the node a request."""
        self._left += 1

    def admit(self, now: float) -> bool:
        """Whether the node may send a message now. If so, the message is counted."""
        fresh = (now - self._at) * MESSAGES_PER_S
        self._left, self._at = min(self._left + fresh, MESSAGES_AT_ONCE), now
        if self._left < 1:
            return False
        self._left -= 1
        return True
