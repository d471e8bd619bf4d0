"""The base of the errors in `errors.py`, whose imports `system dial-stdio` has no time for."""


class CliError(Exception):
    """An error for the user. Its text says what is wrong, and what to do unless that is obvious."""

    exit_code = 1
