"""Repeats a request that a manager has refused for lack of a leader."""

import math
import time
from collections.abc import Callable
from typing import TypeVar

from cli.client.errors import ApiError, LeaderTimeout

T = TypeVar("T")

SILENCE_S = 60.0  # give up if no manager can answer for this many seconds
PAUSE_S = 0.25


def retry_while_leaderless(
    ask: Callable[[], T], before_retry: Callable[[], None] = lambda: None
) -> T:
    """Retry the idempotent request `ask` while there is no leader. Raises LeaderTimeout.

    The time limit counts from the first refusal, because an image copy may have run for minutes.
    """
    deadline = math.inf
    while True:
        try:
            return ask()
        except ApiError as error:
            if not error.is_leaderless:
                raise
            if time.monotonic() > deadline:
                raise LeaderTimeout(f"{error} (waited {SILENCE_S:g} s)") from error
        deadline = min(deadline, time.monotonic() + SILENCE_S)
        time.sleep(PAUSE_S)
        before_retry()
