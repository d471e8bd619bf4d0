"""Decides the limits of the memory fence and of its slots. Does no I/O; all sizes are in bytes.

The kernel kills the largest process in the cgroup that is full, which may be the neighbor of fifty
small ones. So each slot's limit ends a margin before the fence is full: what grows fast reaches its
own limit first. Once it has taken the room, its neighbors may go on to the fence, where the scores
make the kernel choose the grower.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

MB = 1 << 20
_SLACK = 16 * MB  # above what a cgroup holds, for the code that it runs


class Slot(NamedTuple):
    """A task in the fence, or all builds and backups together."""

    path: str
    held: int
    score: int  # `oom_score_adj`
    limit: int = 0  # the present one; 0: none
    reserved: int = 0
    allowance: int = 0  # what it may hold beyond its reservation, at the cost of the grower


def headroom(total: int) -> int:
    """Return what stays free for the code, the caches and the spikes of everything outside."""
    return min(max(total // 10, 64 * MB), 512 * MB)


def margin(fence: int) -> int:
    """Return how much of the fence a growing task leaves for the code of its neighbors."""
    return max(fence // 32, 32 * MB)


def growth_step(fence: int) -> int:
    """Return how much a container has to grow to count as the grower."""
    return max(fence // 8, 64 * MB)


def share_with_swap(fence: int, tasks: int, swap: int) -> int:
    """Return what each task may hold even in a full fence, if `swap` bytes of swap are free.

    At a slot's limit, the kernel swaps out only that slot. A task that came last would then crawl
    beside the idle pages of its neighbors, which go only when the fence itself is full.
    """
    return min(max(fence // max(tasks, 1), growth_step(fence)), swap)


def fence_limit(*, total: int, available: int, held: int, limit: int) -> int:
    """Return the new limit of a fence that holds `held` and has the limit `limit` (0: none).

    `available` includes all caches, so that a database's cache does not shrink the fence.
    """
    return _not_below_use(held + available - headroom(total), held, limit)


def slot_limits(fence: int, slots: Sequence[Slot]) -> dict[str, int]:
    """Return the new limit of each slot, by its path.

    The memory of slots with a higher score counts as free, because the kernel kills them first.
    """
    held_up_to = {
        score: sum(slot.held for slot in slots if slot.score <= score)
        for score in {slot.score for slot in slots}
    }
    limits = {}
    for slot in slots:
        wanted = slot.held + fence - held_up_to[slot.score] - margin(fence)
        wanted = max(wanted, slot.reserved + slot.allowance)
        limits[slot.path] = _not_below_use(wanted, slot.held, slot.limit)
    return limits


def _not_below_use(wanted: int, held: int, limit: int) -> int:
    """Return `wanted`, or more if it would kill. The slack never raises a limit, or it creeps."""
    floor = held + _SLACK
    return max(wanted, min(floor, limit or floor))


class Grower(NamedTuple):
    """The container that was the last to grow by a step."""

    id: str
    before: int  # what it held before
    neighbors: frozenset[str]  # the containers that ran when it last grew


class Growth(NamedTuple):
    """Which of some containers has grown. `lows`: their least use since one of them last grew."""

    lows: Mapping[str, int] | None = None
    grower: Grower | None = None

    def after(self, held: Mapping[str, int], step: int) -> "Growth":
        """Return the state after a new measurement. A container that is new has grown from 0."""
        if self.lows is None:
            return Growth(held)
        lows = {name: min(self.lows.get(name, 0), now) for name, now in held.items()}
        grower = self.grower if self.grower and self.grower.id in held else None
        most = max(held, key=lambda name: held[name] - lows[name], default=None)
        if most is None or held[most] - lows[most] < step:
            return Growth(lows, grower)
        before = lows[most]
        if grower and grower.id == most:
            before = min(before, grower.before)
        return Growth(held, Grower(most, before, frozenset(held) - {most}))

    def before(self, name: str) -> int:
        """Return what a container held before it grew."""
        if self.grower and self.grower.id == name:
            return self.grower.before
        return (self.lows or {}).get(name, 0)

    def allowance(self, name: str, step: int) -> int:
        """Return what a container may hold even if the grower has to die for it.

        With more, it would be the grower itself. One that came after the grower gets nothing.
        """
        if self.grower and name not in self.grower.neighbors:
            return 0
        return (self.lows or {}).get(name, 0) + step
