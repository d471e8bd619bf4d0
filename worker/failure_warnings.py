"""Turns failures of repeated work into a warning of the node, but only if they last."""

import asyncio
from collections.abc import Callable

from common.errors import describe_error

WARN_AFTER_S = 60.0  # longer than a restart or an election
_TEXT_MAX = 400


class PersistentFailures:
    """The failures of one kind of work. `key` says for what it is done, such as a container."""

    def __init__(self, now: Callable[[], float] | None = None) -> None:
        """`now` is the clock for a thread without an event loop."""
        self._now = now
        self.since: dict[str, float] = {}  # time of the first failure in a row, by key
        self._lasting: dict[str, str] = {}

    def record_failure(self, text: str, error: BaseException, key: str = "") -> None:
        now = self._now() if self._now else asyncio.get_running_loop().time()
        if now - self.since.setdefault(key, now) >= WARN_AFTER_S:
            self._lasting.setdefault(key, f"{text}: {describe_error(error)}"[:_TEXT_MAX])

    def clear(self, key: str = "") -> None:
        """Note that the work has succeeded, or is not needed any more."""
        self.since.pop(key, None)
        self._lasting.pop(key, None)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Only the oldest one, because the managers store each change of the warnings."""
        return tuple(self._lasting.values())[:1]
