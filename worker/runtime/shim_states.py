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


class State(Enum):
    DOWN = "there is no connection; requests fail"
    OPENING = "hello, and perhaps renew and hello again; requests fail"
    READY = "requests are sent"
    OUTDATED = "requests are sent, to a shim that cannot change to the installed code"
    CHECKING = "list, to see whether the outdated shim runs containers; requests wait"
    REPLACING = "bye, then as in OPENING; requests wait"
    CLOSED = "the daemon stops; requests fail"


class Event(Enum):
    OPEN = "the engine wants a connection"
    CURRENT = "the shim has greeted, and can stay"
    OLD = "the shim has greeted, and has to be replaced"
    FAILED = "no shim has greeted"
    QUIET = "no request is open, and the last container may have ended"
    BUSY = "the shim runs containers, or has not said so"
    EMPTY = "the shim runs no container"
    LOST = "the connection has ended"
    CLOSE = "the engine closes"


class Step(NamedTuple):
    """The next state. `is_loss`: the engine has to open again, and ask for all containers."""

    state: State
    is_loss: bool = False


_LOSS = Step(State.DOWN, is_loss=True)
_GREETED = {Event.CURRENT: Step(State.READY), Event.OLD: Step(State.OUTDATED)}
_SERVING = {Event.OPEN: Step(State.OPENING), Event.LOST: _LOSS}

STEPS: dict[State, dict[Event, Step]] = {
    State.DOWN: {Event.OPEN: Step(State.OPENING)},
    State.OPENING: _GREETED | {Event.LOST: Step(State.OPENING), Event.FAILED: Step(State.DOWN)},
    State.READY: _SERVING,
    State.OUTDATED: _SERVING | {Event.QUIET: Step(State.CHECKING)},
    State.CHECKING: {
        Event.BUSY: Step(State.OUTDATED),
        Event.EMPTY: Step(State.REPLACING),
        Event.LOST: _LOSS,
    },
    State.REPLACING: _GREETED | {Event.LOST: Step(State.REPLACING), Event.FAILED: _LOSS},
}
SENDING = (State.READY, State.OUTDATED)
WAITING = (State.CHECKING, State.REPLACING)


def step(state: State, event: Event) -> Step:
    """Return what follows from `event`. Raises KeyError if it cannot happen in this state."""
    if event is Event.CLOSE or state is State.CLOSED:
        return Step(State.CLOSED)
    return STEPS[state][event]
