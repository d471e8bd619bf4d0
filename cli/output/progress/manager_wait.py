"""Lets commands wait for managers that cannot answer for a moment, such as during an election."""

import time
from collections.abc import Callable

from cli.daemon.errors import ApiError

SILENCE_S = 60.0  # give up if no manager can answer for this many seconds


class ManagerWait:
    """Decides how long a command waits for managers that cannot answer."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._answered = clock()

    def answered(self) -> None:
        """Record that a manager has answered."""
        self._answered = self._clock()

    def check(self, error: ApiError) -> None:
        """Raise `error`, except if it says that no manager can answer now.

        After `SILENCE_S` seconds without an answer, raise it in any case.
        """
        is_silent = error.status == 503
        if not is_silent or self._clock() - self._answered > SILENCE_S:
            raise error
