"""Decides which tasks to ping, and which of them are unreachable. Does no I/O.

Tasks mostly fail together with their node. So a round pings only some tasks of each node, in turn,
and all of them once one changes. Time is counted in rounds: a pause of this node adds no silence.
"""

from collections.abc import Collection, Iterable, Sequence, Set

ROUND_S = 0.4
PINGS = 64  # in a round without changes, but at least one for each node
UNREACHABLE_ROUNDS = 3
LOST_ROUNDS = 30  # connections have to survive an outage of 10 s


class Reachability:
    """The recent answers of tasks, by address."""

    def __init__(self) -> None:
        self._round = 0
        self._nodes: list[Sequence[str]] = []
        self._silent_since: dict[str, int] = {}  # the first round without an answer
        self._changing: set[str] = set()
        self._heard: set[str] = set()

    def set_addresses(self, nodes: Iterable[Sequence[str]]) -> None:
        """Set the addresses to ping, grouped by node."""
        self._nodes = list(nodes)
        known = {address for node in self._nodes for address in node}
        self._silent_since = {at: n for at, n in self._silent_since.items() if at in known}
        self._heard &= known
        self._changing |= known.difference(self._heard, self._silent_since)

    def ping_targets(self) -> list[str]:
        """Return the addresses to ping in this round."""
        share = max(PINGS // (len(self._nodes) or 1), 1)
        found: list[str] = []
        for node in self._nodes:
            if len(node) <= share or (self._changing and not self._changing.isdisjoint(node)):
                found += node
            else:
                first = self._round * share % len(node)
                found += node[first : first + share]
                found += node[: max(first + share - len(node), 0)]
        # A task that restarts alone must not wait for its turn.
        return list({*found, *self._silent_since}) if len(self._silent_since) <= PINGS else found

    def record_ping_round(self, pinged: Collection[str], answered: Set[str]) -> None:
        """Record the answers. Late ones from earlier rounds count, too."""
        returned = self._silent_since.keys() & answered
        for address in returned:
            del self._silent_since[address]
        for address in pinged:
            if address in answered:
                self._heard.add(address)
            else:
                self._silent_since.setdefault(address, self._round)
        self._round += 1
        self._changing = returned | (self._silent_since.keys() - self.unreachable)

    @property
    def unreachable(self) -> frozenset[str]:
        return self._silent_for(UNREACHABLE_ROUNDS)

    @property
    def lost_addresses(self) -> frozenset[str]:
        """The tasks to give up. One that has never answered may just ignore pings."""
        return self._silent_for(LOST_ROUNDS) & self._heard

    def _silent_for(self, rounds: int) -> frozenset[str]:
        return frozenset(at for at, n in self._silent_since.items() if self._round - n >= rounds)
