"""Calculates the wait before the next try: twice as long each time, up to a limit. Does no I/O."""

import random


class Backoff:
    """The waits between the tries of one operation, in seconds.

    With `rng`, each wait is shortened at random, by up to half of its length. So nodes that fail at
    the same moment do not all try again at the same moment.
    """

    def __init__(self, first_s: float, most_s: float, rng: random.Random | None = None) -> None:
        self._first_s = self._next_s = first_s
        self._most_s = most_s
        self._rng = rng

    def reset(self) -> None:
        """Begin with the shortest wait again. Call it after a success."""
        self._next_s = self._first_s

    def next_delay_s(self, most_s: float | None = None) -> float:
        """Return the next wait. If `most_s` is given, it replaces the usual limit for this wait.

        A `most_s` below the usual limit also limits the wait after this one.
        """
        most_s = self._most_s if most_s is None else most_s
        wait_s = min(self._next_s, most_s)
        self._next_s = min(self._next_s * 2, most_s)
        return wait_s if self._rng is None else wait_s * self._rng.uniform(0.5, 1.0)
