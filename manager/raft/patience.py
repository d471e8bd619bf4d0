"""How much longer than usual a Raft member waits for a silent leader. Does no I/O.

All managers run the same code. If it stalls one leader for longer than an election time-out, it
stalls the next one, too, and none of them commits anything. So a member that has stalled as the
leader gives its successors that time, and refuses its vote meanwhile. A leader that keeps its term
in this way tells its followers of the stall.

Only a stall that a leader has measured makes members patient. Silence does not, because it looks
the same after a restart or with a broken network, where a quick election helps.
"""

from manager.raft.config import RaftConfig

_MARGIN = 2  # the next stall may be longer, or on a slower machine


class Patience:
    """All times are in ticks."""

    def __init__(self) -> None:
        self.ticks = 0  # added to the election time-out, and to the lease
        self._calm = 0  # time since the last stall

    def tick(self, config: RaftConfig) -> None:
        self._calm += 1
        if self._calm >= config.calm_ticks:
            self.ticks = 0

    def on_stall(self, ticks: int, config: RaftConfig) -> None:
        """Record that a leader has stalled. It counts if it could have caused an election."""
        if ticks and ticks + config.heartbeat_ticks >= config.election_min_ticks:
            needed = min(_MARGIN * ticks, config.patience_max_ticks)
            if 2 * needed >= self.ticks:  # short stalls do not keep up what a long one has needed
                self.ticks, self._calm = max(self.ticks, needed), 0
