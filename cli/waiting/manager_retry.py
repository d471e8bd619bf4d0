"""Retry policies for commands that wait for a deployment, an update or a drain."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, NoResponse
from cli.client.retry import ManagerRetry
from common.reason_codes import Reason

T = TypeVar("T")

ELECTION_S = 10.0  # replaces SILENCE_S for the first request of a command
INTERRUPTIONS = (ApiError, NoResponse, MalformedResponse, TimeoutError, ConnectionError)


def is_interruption(error: Exception) -> bool:
    """Whether `error` says only that no manager can answer now."""
    if isinstance(error, ApiError):
        return error.status == 503
    return isinstance(error, INTERRUPTIONS)


def follow_leader(
    client: Client, ask: Callable[[], Iterable[T]], is_last: Callable[[T], bool]
) -> Iterator[T]:
    """Yield the reports of `ask` up to the last one. If they end before it, ask again.

    Raises one of `INTERRUPTIONS` if a request is refused, or no leader answers any more.
    """

    def read() -> Iterator[T]:
        for report in ask():
            yield report
            if is_last(report):
                return
        raise MalformedResponse("the connection to the leader has ended")

    return ManagerRetry(client, is_interruption).follow(read)


def ask_leader(client: Client, ask: Callable[[], T], *, has_answered: bool = True) -> T:
    """Return the answer to a request that is harmless to repeat, as soon as there is a leader.

    Unless the daemon `has_answered` before, only an election or another host is waited for: a
    wrong address has to be a quick error.
    """
    if has_answered:
        return ManagerRetry(client, is_interruption).call(ask)

    def is_retryable(error: Exception) -> bool:
        if isinstance(error, ApiError):
            return error.is_leaderless  # a node that is no manager answers with 503, too
        return is_interruption(error) and len(client.hosts) > 1

    return ManagerRetry(client, is_retryable, limit_s=ELECTION_S).call(ask)


def read_from_leader(
    client: Client, read: Callable[[], T], before_retry: Callable[[], None] = lambda: None
) -> T:
    """Like `ask_leader`, but a result or an error that rests on stale data counts as no answer."""

    def read_current() -> T:
        client.was_stale = False
        try:
            result = read()
        except CliError:
            _refuse_stale(client)
            raise
        _refuse_stale(client)
        return result

    return ManagerRetry(client, is_interruption, before_retry=before_retry).call(read_current)


def _refuse_stale(client: Client) -> None:
    if client.was_stale:
        raise ApiError(503, f"the manager at {client.host} finds no leader", Reason.NO_LEADER)
