"""Counts durations by length, for Prometheus' histograms."""

from bisect import bisect_left

# Upper bounds of the histogram's buckets in seconds, as in Docker
BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Histogram:
    """Counts durations in seconds.

    `counts` has a number for each of BOUNDS, and one more for longer durations.
    """

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.sum_s = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration. A negative one counts as 0; it can occur if two clocks differ."""
        seconds = max(seconds, 0.0)
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum_s += seconds
