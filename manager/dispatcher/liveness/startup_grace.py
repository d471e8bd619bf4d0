"""Decides how long a new leader waits for nodes that may still be starting. Does no I/O.

After a power cut, all machines start at the same time, but some take longer than others. The leader
must not replace the tasks of the slow machines. The other machines are busy, and the old tasks
would run again before their replacements. The leader cannot distinguish a slow machine from a
failed one, but it knows how long the other machines took.
"""

from common.model.node import NodeState, NodeStatus
from common.reason_codes import Reason

GRACE_MIN_S = 60.0
GRACE_MAX_S = 600.0
GRACE_FACTOR = 2.0  # to start, a machine may take this many times as long as the slowest so far


def may_be_starting(status: NodeStatus, *, first_leader: bool) -> bool:
    """Whether the node may still be starting.

    This is assumed if no leader has heard from the node since the managers were off. `status` is
    from before the election. `first_leader` is true if this manager knows of no earlier leader.
    """
    if first_leader:
        return True
    return status.state is NodeState.UNKNOWN and status.reason is not Reason.NODE_RECONNECTING


def startup_grace_s(slowest_s: float) -> float:
    """Return for how many seconds a new leader waits for nodes that may be starting.

    `slowest_s` is the longest time that one of these nodes has taken to connect so far.
    """
    return min(max(GRACE_FACTOR * slowest_s, GRACE_MIN_S), GRACE_MAX_S)


class StartingNodes:
    """The nodes that may still be starting. All times are seconds of the same clock."""

    def __init__(self) -> None:
        # Node id -> time at which the leader began to wait for the node
        self._began: dict[str, float] = {}
        self._slowest_s = 0.0

    def expect(self, node_id: str, now: float) -> None:
        """Start to wait for a node."""
        self._began[node_id] = now

    def on_connected(self, node_id: str, now: float) -> None:
        """Record that the node has connected, if it was starting."""
        if (began := self._began.pop(node_id, None)) is not None:
            self._slowest_s = max(self._slowest_s, now - began)

    def forget(self, node_id: str) -> None:
        """Stop waiting for the node."""
        self._began.pop(node_id, None)

    def deadline(self, node_id: str) -> float | None:
        """Return the time until which to wait for the node, or None if it is not starting."""
        began = self._began.get(node_id)
        return None if began is None else began + startup_grace_s(self._slowest_s)
