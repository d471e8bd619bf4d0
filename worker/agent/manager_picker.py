"""Chooses the manager to connect to next. Does no I/O."""

import random
from collections.abc import Iterable

LATELY_S = 1.5  # seconds for which a failed manager is avoided; longer than an election
_BEST = 1.0
_WORST = 0.02  # lowest weight of a manager; not 0, so that a failing one is still tried sometimes


class ManagerPicker:
    """The addresses of the managers, each with a weight that failures lower and successes raise."""

    def __init__(self, addresses: Iterable[str], rng: random.Random) -> None:
        self._weights = dict.fromkeys(addresses, _BEST)
        self._failed_at: dict[str, float] = {}
        self._rng = rng

    def set_addresses(self, addresses: Iterable[str]) -> None:
        """Replace the managers by `addresses`. An empty list is ignored."""
        weights = {address: self._weights.get(address, _BEST) for address in addresses}
        self._weights = weights or self._weights
        self._failed_at = {a: t for a, t in self._failed_at.items() if a in self._weights}

    def pick(self, now: float, *, rather_not: str | None = None) -> str | None:
        """Return the address of a random manager, or None if no manager is known.

        Managers whose connections did not fail are chosen more often. If possible, a manager that
        has just failed is avoided, because connecting to a dead machine takes until the timeout.
        """
        if not self._weights:
            return None
        there = [a for a in self._weights if not self.has_failed_recently(a, now)] or list(
            self._weights
        )
        there = [a for a in there if a != rather_not] or there
        return self._rng.choices(there, [self._weights[address] for address in there])[0]

    def record_success(self, address: str) -> None:
        if address in self._weights:
            self._weights[address] = _BEST

    def record_failure(self, address: str, now: float) -> None:
        self._failed_at[address] = now
        if address in self._weights:
            self._weights[address] = max(self._weights[address] / 4, _WORST)

    def has_failed_recently(self, address: str, now: float) -> bool:
        """Whether a connection to this manager failed within the last `LATELY_S` seconds.

        A follower may name a leader that has just died. Connecting to it would only waste time.
        """
        return now - self._failed_at.get(address, -LATELY_S) < LATELY_S
