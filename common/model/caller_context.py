"""Tells the code that serves a request who has sent it.

The store asks here, so a handler cannot forget to pass the caller on. Control loops have no
caller, and neither has work that outlives its request.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from common.model.access_control import Caller

# A list, because asyncio tasks inherit a copy of the variable, which `acting_as` could not clear.
_current: ContextVar[list[Caller] | None] = ContextVar("caller", default=None)


def current_caller() -> Caller | None:
    """Return the sender of the request that is being served, if there is one."""
    held = _current.get()
    return held[0] if held else None


def non_admin_caller() -> Caller | None:
    """Return the current caller, unless that one has all rights."""
    caller = current_caller()
    return None if caller is None or caller.is_admin else caller


@contextlib.contextmanager
def acting_as(caller: Caller | None) -> Iterator[None]:
    """Make `caller` the current one within this context. None: the daemon acts for itself."""
    held = [] if caller is None else [caller]
    token = _current.set(held)
    try:
        yield
    finally:
        _current.reset(token)
        # Whatever a restricted client has started must stay restricted.
        if caller is not None and caller.is_admin:
            held.clear()
