"""Limits how much of the daemon's time the DNS queries of one sandbox can take. Does no I/O.

The daemon answers them outside the container's cgroup, so `--cpus` is no limit for this work. Costs
are counted in units: one unit is a short answer by UDP, about 20 µs of CPU time.
"""

UNITS_PER_S = 40_000
BURST = 4_000  # units that a sandbox can use at once after a quiet time
STREAM = 9  # additional cost of a query by TCP
SOCKET = 30  # cost of a forwarded query, or of a new TCP connection
RECORDS_PER_UNIT = 4


class QueryRateLimiter:
    """A token bucket. All times are seconds on the event loop's clock."""

    def __init__(self) -> None:
        self.spent = 0  # all units so far
        self._counted = 0
        self._paid_at = float("-inf")  # when the counted units will have been earned

    def consume_tokens(self, units: int) -> None:
        self.spent += units

    def wait_s(self, now: float) -> float:
        """Return how long the sandbox's next query has to wait."""
        self._paid_at = max(self._paid_at, now) + (self.spent - self._counted) / UNITS_PER_S
        self._counted = self.spent
        return max(0.0, self._paid_at - now - BURST / UNITS_PER_S)
