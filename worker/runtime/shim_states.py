"""The states of the daemon's connection to the shim, and what changes them. Does no I/O.

The daemon sends requests `{"op", "n", …}`. The shim answers each with `{"n", "ok"}` or
`{"n", "error"}`, in any order, and sends events `{"event", …}` in between. It serves only the
newest connection. Four requests concern the shim itself, and shims of all releases stay
understood:

    hello   answered with `pid`, and since 0.2.0 with `code`, the version of its code
    renew   since 0.2.0: it executes the installed code, which closes the connection; or it refuses
    list    answered after one event `container` for each container
    bye     it exits, unless it still has work
"""

from enum import Enum
from typing import NamedTuple


class ConnectionState(Enum):
    DOWN = "there is no connection; requests fail"
    OPENING = "hello, and perhaps renew and hello again; requests fail"
    READY = "requests are sent"
    OUTDATED = "requests are sent, to a shim that cannot change to the installed code"
    CHECKING = "list, to see whether the outdated shim runs containers; requests wait"
    REPLACING = "bye, then as in OPENING; requests wait"
    CLOSED = "the daemon stops; requests fail"


class ConnectionEvent(Enum):
    OPEN = "the engine wants a connection"
    CURRENT = "the shim has greeted, and can stay"
    OLD = "the shim has greeted, and has to be replaced"
    FAILED = "no shim has greeted"
    QUIET = "no request is open, and the last container may have ended"
    BUSY = "the shim runs containers, or has not said so"
    EMPTY = "the shim runs no container"
    LOST = "the connection has ended"
    CLOSE = "the engine closes"


class Transition(NamedTuple):
    """The next state. `is_loss`: the engine has to open again, and ask for all containers."""

    state: ConnectionState
    is_loss: bool = False


_LOSS = Transition(ConnectionState.DOWN, is_loss=True)
_GREETED = {
    ConnectionEvent.CURRENT: Transition(ConnectionState.READY),
    ConnectionEvent.OLD: Transition(ConnectionState.OUTDATED),
}
_SERVING = {ConnectionEvent.OPEN: Transition(ConnectionState.OPENING), ConnectionEvent.LOST: _LOSS}

STEPS: dict[ConnectionState, dict[ConnectionEvent, Transition]] = {
    ConnectionState.DOWN: {ConnectionEvent.OPEN: Transition(ConnectionState.OPENING)},
    ConnectionState.OPENING: _GREETED
    | {
        ConnectionEvent.LOST: Transition(ConnectionState.OPENING),
        ConnectionEvent.FAILED: Transition(ConnectionState.DOWN),
    },
    ConnectionState.READY: _SERVING,
    ConnectionState.OUTDATED: _SERVING
    | {ConnectionEvent.QUIET: Transition(ConnectionState.CHECKING)},
    ConnectionState.CHECKING: {
        ConnectionEvent.BUSY: Transition(ConnectionState.OUTDATED),
        ConnectionEvent.EMPTY: Transition(ConnectionState.REPLACING),
        ConnectionEvent.LOST: _LOSS,
    },
    ConnectionState.REPLACING: _GREETED
    | {ConnectionEvent.LOST: Transition(ConnectionState.REPLACING), ConnectionEvent.FAILED: _LOSS},
}
SENDING = (ConnectionState.READY, ConnectionState.OUTDATED)
WAITING = (ConnectionState.CHECKING, ConnectionState.REPLACING)


def next_transition(state: ConnectionState, event: ConnectionEvent) -> Transition:
    """Return what follows from `event`. Raises KeyError if it cannot happen in this state."""
    if event is ConnectionEvent.CLOSE or state is ConnectionState.CLOSED:
        return Transition(ConnectionState.CLOSED)
    return STEPS[state][event]
