"""Errors that `shoal` prints before it exits."""

from collections.abc import Callable
from typing import TypeVar

from cli.client.base_error import CliError as CliError
from common import legacy_messages, reason_codes
from common.readiness_verdict import EXIT_CODES, VerdictState
from common.reason_codes import Reason
from common.release_versions import OLDEST_DAEMON, is_older

T = TypeVar("T")


class ServicesNotReady(CliError):
    """The leader's verdict on a change is not READY."""

    def __init__(self, message: str, state: VerdictState) -> None:
        super().__init__(f"unverified: {message}" if state is VerdictState.UNVERIFIED else message)
        self.exit_code = EXIT_CODES[state]


class OutcomeUnknown(CliError):
    """The cluster goes on with a change, but the command has stopped waiting for its end."""

    exit_code = EXIT_CODES[VerdictState.WAITING]


class ApiError(CliError):
    """The daemon refused a request."""

    def __init__(self, status: int, message: str, code: str = "") -> None:
        super().__init__(message)
        self.status = status
        self._code = code

    @property
    def reason(self) -> Reason:
        return reason_codes.parse(self._code) or legacy_messages.error_reason(
            self.status, str(self)
        )

    @property
    def is_leaderless(self) -> bool:
        """Whether too few managers have answered, which says nothing about the request."""
        return self.reason is Reason.NO_LEADER

    @property
    def is_not_found(self) -> bool:
        """Whether an object is missing. A route that the daemon lacks has the same status."""
        return self.status == 404 and self.reason is not Reason.UNKNOWN_ROUTE


class LeaderTimeout(CliError):
    """Timed out waiting for a leader. Not an ApiError, so that outer loops do not retry it."""


class RetryableError(CliError):
    """Something has failed that may work in a moment. `awaited` completes "Waiting for"."""

    def __init__(self, message: str, *, awaited: str) -> None:
        super().__init__(message)
        self.awaited = awaited


class NoResponse(CliError):
    """A request has got no response."""


class MalformedResponse(Exception):
    """The daemon's response is not complete, or not valid HTTP."""


class ConnectionLost(ConnectionAbortedError, MalformedResponse):
    """The connection has died, so its end does not mean that the daemon has finished."""


class ExitCodeUnknown(BrokenPipeError):
    """The reader of a process's output has gone before the process has ended."""


def ignore_not_found(ask: Callable[[], T]) -> T | None:
    """Return `ask()`, or None if the daemon answers that there is no such object."""
    try:
        return ask()
    except ApiError as error:
        if not error.is_not_found:
            raise
        return None


def too_old(subject: str, release: str) -> str:
    """Return why `subject`, which has `release`, is too old for this command, or ""."""
    if not is_older(release, OLDEST_DAEMON):
        return ""
    return (
        f"{subject} has Shoal {release}, but this command needs {OLDEST_DAEMON} or later; "
        "upgrade the cluster: shoal node upgrade"
    )
