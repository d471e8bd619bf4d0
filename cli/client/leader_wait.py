"""Repeats a request that a manager has refused for lack of a leader."""

import time
from collections.abc import Callable
from typing import TypeVar

from cli.client.errors import ApiError
from common.reason_codes import Reason

T = TypeVar("T")

SILENCE_S = 60.0  # give up if no manager can answer for this many seconds
PAUSE_S = 0.25


def retry_while_leaderless(ask: Callable[[], T]) -> T:
    """Return the answer to `ask`, which must be harmless to repeat. Raises its last error.

    Unlike `ask_leader`, this never changes to another manager, which would lack the built images.
    """
    deadline = time.monotonic() + SILENCE_S
    while True:
        try:
            return ask()
        except ApiError as error:
            if error.reason is not Reason.NO_LEADER or time.monotonic() > deadline:
                raise
        time.sleep(PAUSE_S)
