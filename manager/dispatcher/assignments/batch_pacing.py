"""Decides how long changes add up before they are sent to the agents. Does no I/O.

A single change is sent at once. But each batch costs each agent work that grows with the cluster,
however few changes it has. So the longer the agents needed for a batch, the later comes the next.
"""

import math
from collections.abc import Collection

FEW_NODES = 30  # after a batch for at most this many nodes, a pause would cost more than it saves
SHARE = 0.2  # largest fraction of an agent's time for applying batches
LONGEST_S = 6.0  # for MANY_NODES or more; shorter in proportion for fewer
MANY_NODES = 100


class BatchPacer:
    """Measures how long half of the nodes need for a batch. `due_at` is the time for the next."""

    def __init__(self) -> None:
        self.due_at = -math.inf
        self._sent_at = 0.0
        self._half = 0
        self._busy: set[str] = set()

    def on_sent(self, nodes: Collection[str], now: float) -> None:
        self._busy, self._half, self._sent_at = set(nodes), len(nodes) // 2, now
        longest_s = LONGEST_S * min(len(nodes) / MANY_NODES, 1)
        self.due_at = now + longest_s if len(nodes) > FEW_NODES else now

    def on_applied(self, node_id: str, now: float) -> bool:
        """Record that a node has applied the batch. Return whether `due_at` has become earlier."""
        self._busy.discard(node_id)
        due_at = self._sent_at + (now - self._sent_at) / SHARE
        is_earlier = len(self._busy) <= self._half and due_at < self.due_at
        if is_earlier:
            self.due_at = due_at
        return is_earlier

    def skip_delay(self) -> None:
        """Make the next batch due at once."""
        self.due_at = -math.inf
