"""Lets commands wait for managers that cannot answer for a moment, such as during an election."""

import time
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from cli.client.client import Client
from cli.client.errors import ApiError, MalformedResponse, NoResponse
from cli.client.leader_wait import PAUSE_S, SILENCE_S
from common.reason_codes import Reason

T = TypeVar("T")

ELECTION_S = 10.0  # replaces SILENCE_S for the first request of a command
INTERRUPTIONS = (ApiError, NoResponse, MalformedResponse, TimeoutError, ConnectionError)


class ManagerRetry:
    """Decides how long a command waits for managers that cannot answer.

    Unless the daemon `has_answered` before, only an election is waited for: a wrong address has to
    be a quick error.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, *, has_answered: bool = True
    ) -> None:
        self._clock = clock
        self._answered = clock()
        self._has_answered = has_answered

    def record_success(self) -> None:
        """Record that a manager has answered."""
        self._answered = self._clock()

    def prepare_retry(self, client: Client, error: Exception) -> None:
        """After one of `INTERRUPTIONS`, pause or change to another manager, or raise `error`."""
        if not self._may_pass(error):
            raise error
        time.sleep(PAUSE_S)
        host = client.host
        client.fail_over()
        limit_s = SILENCE_S if self._has_answered else ELECTION_S
        if client.host == host and self._clock() - self._answered > limit_s:
            raise error

    def _may_pass(self, error: Exception) -> bool:
        if not isinstance(error, ApiError):
            return self._has_answered
        # A node that is no manager answers with 503, too.
        return error.status == 503 and (self._has_answered or error.reason is Reason.NO_LEADER)

    def raise_unless_retryable(self, error: ApiError) -> None:
        """Raise `error`, except if it says that no manager can answer now.

        After `SILENCE_S` seconds without an answer, raise it in any case.
        """
        is_silent = error.status == 503
        if not is_silent or self._clock() - self._answered > SILENCE_S:
            raise error


def follow_leader(
    client: Client,
    ask: Callable[[], Iterable[T]],
    is_last: Callable[[T], bool],
    *,
    has_answered: bool = True,
) -> Iterator[T]:
    """Yield the reports of `ask` up to the last one. If they end before it, ask again.

    Raises one of `INTERRUPTIONS` if a request is refused, or no leader answers any more.
    """
    managers = ManagerRetry(has_answered=has_answered)
    while True:
        try:
            for report in ask():
                managers.record_success()
                yield report
                if is_last(report):
                    return
            raise MalformedResponse("the connection to the leader has ended")
        except INTERRUPTIONS as error:
            managers.prepare_retry(client, error)


def ask_leader(client: Client, ask: Callable[[], T], *, has_answered: bool = True) -> T:
    """Return the answer to a request that is harmless to repeat, as soon as there is a leader."""
    [answer] = follow_leader(client, lambda: [ask()], lambda _: True, has_answered=has_answered)
    return answer
