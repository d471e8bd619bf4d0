"""Pauses the requests to a registry that has answered with status 429."""

from collections.abc import Callable, Hashable
from typing import NamedTuple

FIRST_PAUSE_S = 30.0
LONGEST_PAUSE_S = 600.0  # also if the registry asks for more: it may lift its limit earlier


class _Pause(NamedTuple):
    length_s: float
    end: float


class RateLimits:
    """The pauses of a node, by a key for the registry and for what it counts separately."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._pauses: dict[Hashable, _Pause] = {}

    def remaining_s(self, key: Hashable) -> float:
        """Return how long no request may be sent; 0 if there is no pause."""
        pause = self._pauses.get(key)
        return 0.0 if pause is None else max(pause.end - self._now(), 0.0)

    def on_refused(self, key: Hashable, retry_after_s: float) -> None:
        """Begin a pause. Without a time from the registry, it is twice as long as a recent one."""
        if self.remaining_s(key):
            return  # the request was sent before this pause began
        now = self._now()
        self._pauses = {
            other: pause
            for other, pause in self._pauses.items()
            if now < pause.end + LONGEST_PAUSE_S
        }
        last = self._pauses.get(key)
        backoff_s = FIRST_PAUSE_S if last is None else max(2 * last.length_s, FIRST_PAUSE_S)
        length_s = min(retry_after_s or backoff_s, LONGEST_PAUSE_S)
        self._pauses[key] = _Pause(length_s, now + length_s)
