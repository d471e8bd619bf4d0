"""Limits the connections of callers that have not shown a valid certificate or join token yet.

Each connection begins as a stranger's, also that of a node. So a full table must never refuse new
connections: it ends old ones, of the address that has the most.

    accepted ──first bytes──► waits ──gets a turn──► TLS and HTTP ──certificate or token──► leaves

Without a turn, a connection costs little more than its descriptor. With one, it has the buffers of
TLS, up to 100 KB. So there are many connections, but few turns.
"""

import asyncio
import resource
from collections import Counter
from collections.abc import Callable

from common.log import rate_limited_logger

log = rate_limited_logger(__name__)

CONNECTIONS_MAX = 1024  # in all; one address gets half of them
TURNS_MAX = 128  # in all; one address gets half of them
# A connection keeps its turn for at least this many seconds, even if others wait. So if many nodes
# connect at once from behind one address, they wait for each other, and none is refused.
TURN_S = 1.0


def max_connections() -> int:
    """Return the limit of strangers' connections. They get at most a quarter of the descriptors."""
    return min(CONNECTIONS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)


class UnauthenticatedConnection:
    """One connection of a stranger. `end` closes it."""

    def __init__(self, address: str, end: Callable[[], object]) -> None:
        self.address = address
        self.end = end
        self.has_turn = asyncio.Event()


class UnauthenticatedLimiter:
    """The strangers' connections to one listener."""

    def __init__(self, connections: int, turns: int = TURNS_MAX) -> None:
        self._connections_max = connections
        self._turns_max = turns
        # In each of these tables, the oldest entry is the first.
        self._visits: dict[UnauthenticatedConnection, None] = {}
        self._waiting: dict[UnauthenticatedConnection, None] = {}
        self._turns: dict[
            UnauthenticatedConnection, float
        ] = {}  # values: time until which the turn is safe
        self._visits_of: Counter[str] = Counter()
        self._turns_of: Counter[str] = Counter()
        self._timer: asyncio.TimerHandle | None = None

    def add_connection(self, visit: UnauthenticatedConnection) -> None:
        """Count a new connection, and end an old one if there are too many."""
        if self._visits_of[visit.address] >= self._connections_max // 2:
            self._make_room(visit.address)
        elif len(self._visits) >= self._connections_max:
            self._make_room(self._visits_of.most_common(1)[0][0])
        self._visits[visit] = None
        self._visits_of[visit.address] += 1

    def queue_handshake(self, visit: UnauthenticatedConnection) -> None:
        """Set `visit.has_turn` as soon as the connection may begin its handshake."""
        if visit in self._visits:
            self._waiting[visit] = None
            self._give_turns()

    def remove_connection(self, visit: UnauthenticatedConnection) -> None:
        """Stop counting a connection that has ended, or whose caller is known. Safe to repeat."""
        if visit in self._visits:
            self._forget(visit)
            self._give_turns()

    def _make_room(self, address: str) -> None:
        """End the oldest connection of `address`, if possible one without a turn."""
        own = (visit for visit in self._visits if visit.address == address)
        oldest = next(own)
        if oldest in self._turns:
            oldest = next((visit for visit in own if visit not in self._turns), oldest)
        self._end(oldest)
        self._give_turns()

    def _end(self, visit: UnauthenticatedConnection) -> None:
        log.warning("too many connections without a certificate", extra={"address": visit.address})
        self._forget(visit)
        visit.end()

    def _forget(self, visit: UnauthenticatedConnection) -> None:
        del self._visits[visit]
        _count_down(self._visits_of, visit.address)
        self._waiting.pop(visit, None)
        if self._turns.pop(visit, None) is not None:
            _count_down(self._turns_of, visit.address)

    def _give_turns(self) -> None:
        """Give turns to waiting connections, first to the address with the fewest connections.

        Among equals the newest is first, because it would otherwise wait behind a whole flood.
        """
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        while self._waiting:
            visit = min(reversed(self._waiting), key=lambda one: self._visits_of[one.address])
            if (holder := self._in_the_way(visit.address)) is not None:
                if (left_s := self._turns[holder] - loop.time()) > 0:
                    self._timer = loop.call_later(left_s, self._give_turns)
                    return
                self._end(holder)
            del self._waiting[visit]
            self._turns[visit] = loop.time() + TURN_S
            self._turns_of[visit.address] += 1
            visit.has_turn.set()

    def _in_the_way(self, address: str) -> UnauthenticatedConnection | None:
        """Return the connection that must end before `address` gets another turn, if any."""
        if self._turns_of[address] >= self._turns_max // 2:
            return next(visit for visit in self._turns if visit.address == address)
        if len(self._turns) >= self._turns_max:
            return max(self._turns, key=lambda visit: self._visits_of[visit.address])
        return None


def _count_down(counts: Counter[str], address: str) -> None:
    counts[address] -= 1
    if not counts[address]:
        del counts[address]
