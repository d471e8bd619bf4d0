"""The loop in which commands wait for managers that cannot answer, as during an election."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol, TypeVar

from cli.client.errors import ApiError, CliError, ConnectionLost, MalformedResponse, RetryableError

T = TypeVar("T")

# After this many seconds, a command says what it is waiting for.
NOTICE_S = 3.0
# After this many seconds without an answer, a command gives up.
SILENCE_S = 60.0
PAUSE_S = 0.25


class ManagerClient(Protocol):
    """What the loop needs of a `Client`."""

    host: str
    hosts: list[str]
    note: Callable[[str], object]

    def fail_over(self) -> None: ...


class _ThreadState(threading.local):
    can_fail_over = False  # whether the thread's request would be repeated on another manager


this_thread = _ThreadState()


class ManagerRetry:
    """Repeats an idempotent request after errors that are `is_retryable`, on any of the hosts.

    `limit_s` and `pause_s` replace `SILENCE_S` and `PAUSE_S`. `before_retry` may raise an error to
    end the wait.
    """

    def __init__(
        self,
        client: ManagerClient,
        is_retryable: Callable[[Exception], bool],
        *,
        same_manager: bool = False,
        limit_s: float | None = None,
        pause_s: float | None = None,
        before_retry: Callable[[], None] = lambda: None,
    ) -> None:
        self._client = client
        self._is_retryable = is_retryable
        self._same_manager = same_manager
        self._limit_s = SILENCE_S if limit_s is None else limit_s
        self._pause_s = PAUSE_S if pause_s is None else pause_s
        self._before_retry = before_retry
        self.record_success()

    def record_success(self) -> None:
        """Start the time limit anew, because a manager has answered."""
        self._answered_s = time.monotonic()
        self._failed_s: float | None = None
        self._has_told = False
        self._failed_hosts: set[str] = set()

    def call(self, ask: Callable[[], T]) -> T:
        """Return the first answer of `ask`. Raises its last error."""
        return next(self.follow(lambda: [ask()]))

    def follow(self, ask: Callable[[], Iterable[T]]) -> Iterator[T]:
        """Yield the items of `ask`, and ask again if they break off. Raises its last error."""
        while True:
            try:
                items = iter(self._attempt(ask))
                while True:
                    item = self._attempt(items.__next__)
                    self.record_success()
                    yield item
            except StopIteration:
                return
            except (CliError, OSError, MalformedResponse) as error:
                if not (self._is_retryable(error) and self._prepare_retry(error)):
                    raise

    def _attempt(self, step: Callable[[], T]) -> T:
        outer = this_thread.can_fail_over
        this_thread.can_fail_over = not self._same_manager
        try:
            return step()
        finally:
            this_thread.can_fail_over = outer

    def _prepare_retry(self, error: Exception) -> bool:
        """Back off and try to fail over. Return False if the time is up and no new host is left."""
        if self._failed_s is None:
            # An image copy may have run for minutes before its error, but silence counts as a wait.
            silence_s = SILENCE_S if _is_silence(error) else 0
            self._failed_s = max(self._answered_s, time.monotonic() - silence_s)
        self._before_retry()
        host = self._client.host
        time.sleep(self._pause_s)
        self._tell_if_due(host, error)  # before the failover, which can take seconds
        if not self._same_manager:
            self._client.fail_over()
        self._failed_hosts.add(host)
        is_in_time = time.monotonic() - self._failed_s <= self._limit_s
        return is_in_time or self._client.host not in self._failed_hosts

    def _tell_if_due(self, host: str, error: Exception) -> None:
        if not self._failed_hosts and _is_silence(error):
            return  # the watchdog has already printed the notice for this daemon
        if time.monotonic() - self._answered_s >= NOTICE_S and not self._has_told:
            self._has_told = True
            self._client.note(waiting_notice(host, error))


def waiting_notice(host: str, error: Exception | None = None) -> str:
    """Return the line that says what a command waits for after `error`."""
    if isinstance(error, RetryableError):
        return f"Waiting for {error.awaited}"
    if not isinstance(error, ApiError):
        return f"Waiting for the daemon at {host} to answer"
    if error.is_leaderless:
        return f"Waiting for the manager at {host} to find a leader"
    return f"Waiting for the manager at {host}: {error}"


def _is_silence(error: Exception) -> bool:
    return isinstance(error.__cause__ or error, TimeoutError | ConnectionLost)
