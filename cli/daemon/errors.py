"""Errors that `shoal` prints before it exits."""


class CliError(Exception):
    """An error for the user. Its text says what is wrong, and what to do unless that is obvious."""


class ApiError(CliError):
    """The daemon refused a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class NoAnswer(CliError):
    """A request has got no response."""


class HttpError(Exception):
    """The daemon's response is not complete, or not valid HTTP."""


class ConnectionLost(ConnectionAbortedError, HttpError):
    """The connection has died, so its end does not mean that the daemon has finished."""
