"""Lets commands that follow a stream go on under a new leader, or with another manager."""

from collections.abc import Callable, Iterator
from typing import TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.client.retry import ManagerRetry

T = TypeVar("T")

PAUSE_S = 1.0
RECONNECT_TIMEOUT_S = 300.0


def stream_with_reconnect(
    client: Client, what: str, connect: Callable[[], Iterator[T]]
) -> Iterator[T]:
    """Yield the items of the stream that `connect` opens, and open another one if it breaks.

    Raises the errors of the first attempt, refusals, and the last error after
    `RECONNECT_TIMEOUT_S`.
    """
    unread = [connect()]
    retry = ManagerRetry(client, _is_retryable, limit_s=RECONNECT_TIMEOUT_S, pause_s=PAUSE_S)

    def read() -> Iterator[T]:
        stream = unread.pop() if unread else connect()
        try:
            yield from stream
        except (CliError, OSError, MalformedResponse):
            retry.record_success()  # time on an idle stream must not count toward the timeout
            click.echo(f"Warning: {what} broke off; reconnecting", err=True)
            raise

    yield from retry.follow(read)


def _is_retryable(error: Exception) -> bool:
    return not isinstance(error, ApiError) or error.status == 503
