"""Closes connections of asyncio and uvloop, whose transports have no common class."""

import contextlib
from typing import Protocol


class Abortable(Protocol):
    """The only method of transports that this module uses."""

    def abort(self) -> None: ...


def abort(transport: Abortable | None) -> None:
    """Close a connection at once, and discard unsent data. Safe to repeat."""
    if transport is not None:
        # Python 3.11.2 (Debian 12) raises AttributeError if a TLS connection is already lost.
        with contextlib.suppress(AttributeError):
            transport.abort()
