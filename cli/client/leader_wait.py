"""Repeats a request that a manager has refused for lack of a leader."""

import time
from collections.abc import Callable
from typing import TypeVar

from cli.client.errors import ApiError

T = TypeVar("T")

SILENCE_S = 60.0  # give up if no manager can answer for this many seconds
PAUSE_S = 0.25


def retry_while_leaderless(
    ask: Callable[[], T], before_retry: Callable[[], None] = lambda: None
) -> T:
    """Retry the idempotent request `ask` while there is no leader, for up to `SILENCE_S`."""
    deadline = time.monotonic() + SILENCE_S
    while True:
        try:
            return ask()
        except ApiError as error:
            if not error.is_leaderless or time.monotonic() > deadline:
                raise
        time.sleep(PAUSE_S)
        before_retry()
