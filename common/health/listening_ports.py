"""Tells from its ports when the new task of a server has started. Does no I/O.

This is for tasks that have neither a route nor a health check. Nodes report at which ports such a
task listens, and the leader gives these to its successor in an update as `Task.awaited_ports`.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

DEBUGGER_PORTS = (2345, 5005, 5678, 9003, 9229)  # Delve, JDWP, debugpy, Xdebug, Node.js
# A release that drops its port looks like one that is slow to open it, so the wait has to end.
WAIT_MAX_S = 60.0
FIRST_LOOK_S = 0.5  # after a task's start; each later look is twice as long after it
# The first look at a task that has opened its predecessor's ports. Those are known already.
SUCCESSOR_LOOK_S = 2.0
LAST_LOOK_S = 256.0  # a port that opens later is no part of the start
PORTS_MAX = 16
_RANDOM = range(32768, 61000)  # from which Linux chooses for a program that asks for any port
_GRPC = 50051


class Listeners(NamedTuple):
    """The lasting TCP ports of a task."""

    reachable: tuple[int, ...] = ()
    on_loopback: tuple[int, ...] = ()


def lasting(ports: Iterable[int], exposed: Collection[int]) -> tuple[int, ...]:
    """Return those of `ports` that the next start will probably open, too."""
    fixed = {port for port in ports if port not in _RANDOM or port in exposed or port == _GRPC}
    return tuple(sorted(fixed.difference(DEBUGGER_PORTS))[:PORTS_MAX])


def missing(awaited: Collection[int], listeners: Listeners) -> list[int]:
    """Return the ports that a new task has yet to open. It may open others in their place."""
    closed = set(awaited).difference(listeners.reachable, listeners.on_loopback)
    others = set(listeners.reachable).difference(awaited)
    return sorted(closed) if len(closed) > len(others) else []


def next_look_s(age_s: float) -> float | None:
    """Return at which age to look at a task's ports again, or None after the last look."""
    return max(2 * age_s, FIRST_LOOK_S) if age_s < LAST_LOOK_S else None
