"""Lets commands wait for managers that cannot answer for a moment, such as during an election."""

import time
from collections.abc import Callable

from cli.client.client import Client
from cli.client.errors import ApiError, MalformedResponse, NoResponse

SILENCE_S = 60.0  # give up if no manager can answer for this many seconds
RESTART_S = 10.0  # the same for the daemon that the command talks to
PAUSE_S = 0.25
INTERRUPTIONS = (ApiError, NoResponse, MalformedResponse, TimeoutError, ConnectionResetError)


class ManagerRetry:
    """Decides how long a command waits for managers that cannot answer."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._answered = clock()

    def record_success(self) -> None:
        """Record that a manager has answered."""
        self._answered = self._clock()

    def prepare_retry(self, client: Client, error: Exception) -> None:
        """After one of `INTERRUPTIONS`, pause or change to another manager, or raise `error`."""
        if isinstance(error, ApiError) and error.status != 503:
            raise error
        time.sleep(PAUSE_S)
        host, limit_s = (
            client.host,
            RESTART_S if isinstance(error, NoResponse | OSError) else SILENCE_S,
        )
        client.fail_over()
        if client.host == host and self._clock() - self._answered > limit_s:
            raise error

    def raise_unless_retryable(self, error: ApiError) -> None:
        """Raise `error`, except if it says that no manager can answer now.

        After `SILENCE_S` seconds without an answer, raise it in any case.
        """
        is_silent = error.status == 503
        if not is_silent or self._clock() - self._answered > SILENCE_S:
            raise error
