"""Repeats a request that a manager has refused for lack of a leader."""

from collections.abc import Callable
from typing import TypeVar

from cli.client.errors import ApiError, LeaderTimeout, NoResponse
from cli.client.retry import SILENCE_S, ManagerClient, ManagerRetry

T = TypeVar("T")


def retry_while_leaderless(client: ManagerClient, ask: Callable[[], T], *, same_manager: bool) -> T:
    """Retry the idempotent request `ask` while there is no leader. Raises LeaderTimeout.

    If another manager may take it, also retry it when it gets no response.
    """

    def is_retryable(error: Exception) -> bool:
        if isinstance(error, NoResponse):
            return len(client.hosts) > 1 and not same_manager
        return isinstance(error, ApiError) and error.is_leaderless

    try:
        return ManagerRetry(client, is_retryable, same_manager=same_manager).call(ask)
    except ApiError as error:
        if not error.is_leaderless:
            raise
        raise LeaderTimeout(f"{error} (waited {SILENCE_S:g} s)") from error
