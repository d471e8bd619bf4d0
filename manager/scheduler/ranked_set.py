"""A set of items that is sorted by rank, with the lowest first.

Items with the same rank stay in the order in which they got this rank.
"""

import heapq
from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar


class HasId(Protocol):
    """An item of a `RankedSet`, with a unique id."""

    id: str


T = TypeVar("T", bound=HasId)
Rank = tuple[int, ...]


class RankedSet(Generic[T]):
    """Items sorted by rank.

    Many items have the same rank. So the expensive sorting is done once per rank, not once per
    item.
    """

    def __init__(self) -> None:
        self._ranks: dict[str, Rank] = {}  # item id -> rank
        # Rank -> its items. Ranks without items are removed.
        self._equals: dict[Rank, OrderedDict[str, T]] = {}
        self._heap: list[Rank] = []  # all ranks in `_equals`, and some ranks without items

    def __len__(self) -> int:
        return len(self._ranks)

    def put(self, thing: T, rank: Rank) -> None:
        """Add `thing`, or change its rank. If the rank stays the same, so does the position."""
        id = thing.id
        known = self._ranks.get(id)
        if known == rank:
            return
        if known is not None:
            self._take_out(id, known)
        self._ranks[id] = rank
        equals = self._equals.get(rank)
        if equals is None:
            equals = self._new(rank)
        equals[id] = thing

    def remove(self, id: str) -> None:
        """Remove the item with this id, if there is one."""
        rank = self._ranks.pop(id, None)
        if rank is not None:
            self._take_out(id, rank)

    def pop(self) -> T | None:
        """Remove and return the first item, or None if the set is empty."""
        while self._heap:
            rank = self._heap[0]
            equals = self._equals.get(rank)
            if equals is not None:
                id, thing = equals.popitem(last=False)
                del self._ranks[id]
                if not equals:
                    del self._equals[rank]
                return thing
            heapq.heappop(self._heap)
        return None

    def items(self, *, last: bool = False) -> Iterator[T]:
        """Yield all items by rank, the lowest first. With `last`, the highest rank comes first."""
        for rank in sorted(self._equals, reverse=last):
            yield from self._equals[rank].values()

    def _take_out(self, id: str, rank: Rank) -> None:
        equals = self._equals[rank]
        del equals[id]
        if not equals:
            del self._equals[rank]

    def _new(self, rank: Rank) -> OrderedDict[str, T]:
        equals = self._equals[rank] = OrderedDict()
        heapq.heappush(self._heap, rank)
        # Remove unused ranks, or the heap would grow without limit.
        if len(self._heap) > 2 * len(self._equals) + 100:
            self._heap = list(self._equals)
            heapq.heapify(self._heap)
        return equals
