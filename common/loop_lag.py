"""Measures for how long an event loop was too busy to serve its connections. Does no I/O.

While the loop is blocked or gets no CPU, it does not read messages that have arrived. So code that
declares a silent node lost must not count this time.
"""

TOLERATED_S = 0.05  # usual delay of a timer; only the time above it is counted


class EventLoopLag:
    """Sums up how late timers ended. All times are seconds on the event loop's clock."""

    def __init__(self) -> None:
        self._late_s = 0.0
        self._expected: float | None = None  # when the next timer should end

    def record_tick(self, now: float, expected: float) -> None:
        """Record that the last timer has ended, and that the next should end at `expected`."""
        self._late_s = self.total_lag_s(now)
        self._expected = expected

    def total_lag_s(self, now: float) -> float:
        """Return the sum of the delays of all timers up to `now`, in seconds."""
        if self._expected is None:
            return self._late_s
        return self._late_s + max(0.0, now - self._expected - TOLERATED_S)
