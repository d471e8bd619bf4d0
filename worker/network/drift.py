"""Compares the network state that the kernel should have with the state that it has. Makes no I/O.

Each state is a set of small tuples, which are called facts, such as ("up", "shoal0"). One set comes
from Shoal's own data, such as the endpoint table, the other from the kernel. A fact in only one of
them is a difference: another program changed the kernel's state, or Shoal has a fault. Differences
are repaired and counted.
"""

import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

KernelFact = tuple[Hashable, ...]

_MAX_LOGGED = 5  # maximum number of differences in one log line


class Drift(NamedTuple):
    """A difference between the kernel's network state and the state that it should have."""

    part: str  # part of the network state, such as overlay, ports or firewall
    where: str  # id of the container or network, or "ipv6"; "" if not needed
    fact: KernelFact
    missing: bool

    def __str__(self) -> str:
        words = " ".join(part.hex() if isinstance(part, bytes) else str(part) for part in self.fact)
        place = f"{self.part} {self.where}".strip()
        return f"{place}: {words} is {'missing' if self.missing else 'there, but should not be'}"


def diff_state(
    part: str, where: str, wanted: set[KernelFact], found: set[KernelFact]
) -> list[Drift]:
    """Return the differences between the wanted and the real network state, in a fixed order."""
    lacking = [Drift(part, where, fact, True) for fact in wanted - found]
    stale = [Drift(part, where, fact, False) for fact in found - wanted]
    return sorted(lacking + stale, key=str)


def desired_balancer_state(members: Mapping[bytes, Collection[bytes]]) -> set[KernelFact]:
    """Return load balancing groups in the form that `diff_state` needs.

    A group is a virtual IP, or a published port, with its backends. The order of the backends does
    not matter.
    """
    return {("group", key, *sorted(backends)) for key, backends in members.items()}


def actual_balancer_state(
    backends: Mapping[bytes, bytes | str],
    counts: Mapping[bytes, bytes | str],
    dead: Mapping[bytes, bytes | str],
    ways: Mapping[bytes, bytes | str],
) -> set[KernelFact]:
    """Return the load balancing groups in the kernel's maps, in the form that `diff_state` needs.

    Entries that do not form a valid group are returned, too, so that they are found as differences.
    `counts`: number of backends of each group. `dead`: groups without backends. `ways`: the
    nftables chain for each number of backends.
    """
    places: dict[bytes, dict[int, bytes]] = defaultdict(dict)
    for key, backend in backends.items():
        place = struct.unpack("=I", key[-4:])[0]
        places[key[:-4]][place] = backend if isinstance(backend, bytes) else b""
    found: set[KernelFact] = set()
    for key, count in counts.items():
        have = places.pop(key, {})
        chain = ways.get(count, "") if isinstance(count, bytes) else count
        right = struct.pack("=I", len(have)) == count
        if right and chain == f"n{len(have)}" and sorted(have) == list(range(len(have))):
            found.add(("group", key, *sorted(have.values())))
        else:
            found.add(("broken group", key, count, chain, *sorted(have.items())))
    found |= {("group", key) for key in dead}
    found |= {("backends without a group", key, *have.values()) for key, have in places.items()}
    return found


@dataclass
class DriftCounters:
    """Counts comparisons with the kernel, differences and repairs since the daemon started."""

    audits: int = 0  # number of complete comparisons of the kernel with the endpoint table
    # number of repairs of the kernel's state, after differences and after requests that the kernel
    # refused
    repairs: int = 0
    # number of differences in each part of the network state
    differences: Counter[str] = field(default_factory=Counter)

    def record(self, found: Iterable[Drift]) -> None:
        for item in found:
            self.differences[item.part] += 1


def summarize_drift(found: Collection[Drift]) -> str:
    """Describe the differences in `found` in one line; only the first few are listed."""
    listed = "; ".join(str(item)[:200] for item in list(found)[:_MAX_LOGGED])
    return listed + (f"; and {len(found) - _MAX_LOGGED} more" if len(found) > _MAX_LOGGED else "")
