"""Decides how long changes add up before they are sent to the agents. Does no I/O.

A single change is sent at once. But each batch costs each agent work that grows with the cluster,
however few changes it has. So the longer the agents needed for a batch, the later comes the next.
"""

import math
from collections.abc import Iterable

# Seconds to wait at least for each agent that got changes. This is twice the time to send a change
# to one agent and to receive the confirmation.
EACH_S = 0.0003
# The pause is at most this many seconds times the square of the number of agents: 9 ms for 3
# agents, and 0.1 s for 10.
_SQUARE_S = 0.001
LONGEST_S = 6.0
SHARE = 0.2  # largest fraction of an agent's time for applying batches


def pause_s(agents: int, took_s: float) -> float:
    """Return the seconds from a batch for this many agents until the next one.

    `took_s` is the time until half of these agents had applied the batch.
    """
    return max(agents * EACH_S, min(took_s / SHARE, agents**2 * _SQUARE_S, LONGEST_S))


class Pace:
    """Follows the agents that apply the last batch. `due_at` is the time for the next one."""

    def __init__(self) -> None:
        self.due_at = -math.inf
        self._sent_at = 0.0
        self._agents = 0
        self._busy: set[str] = set()

    def sent(self, nodes: Iterable[str], now: float) -> None:
        self._busy, self._sent_at = set(nodes), now
        self._agents = len(self._busy)
        self.due_at = now + pause_s(self._agents, math.inf)

    def applied(self, node_id: str, now: float) -> bool:
        """Record that a node has applied the batch. Return whether `due_at` has become earlier."""
        self._busy.discard(node_id)
        due_at = self._sent_at + pause_s(self._agents, now - self._sent_at)
        is_earlier = len(self._busy) <= self._agents / 2 and due_at < self.due_at
        if is_earlier:
            self.due_at = due_at
        return is_earlier

    def hurry(self) -> None:
        """Make the next batch due at once."""
        self.due_at = -math.inf
