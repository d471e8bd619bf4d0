"""Lets commands that follow a stream go on under a new leader, or with another manager."""

import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse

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
    stream = connect()
    while True:
        try:
            yield from stream
            return
        except (CliError, OSError, MalformedResponse):
            click.echo(f"Warning: {what} broke off; reconnecting", err=True)
        stream = _reconnect(client, connect)


def _reconnect(client: Client, connect: Callable[[], T]) -> T:
    deadline = time.monotonic() + RECONNECT_TIMEOUT_S
    while True:
        time.sleep(PAUSE_S)
        client.fail_over()
        try:
            return connect()
        except (CliError, OSError, MalformedResponse) as error:
            is_refused = isinstance(error, ApiError) and error.status != 503
            if is_refused or time.monotonic() > deadline:
                raise
