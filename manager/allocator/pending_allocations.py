"""Remembers the objects that wait for addresses or ports, and for what each of them waits."""

from collections.abc import Hashable

Item = tuple[type, str]  # type and id of an object


class PendingAllocations:
    """The objects that wait for addresses or ports, and the `AllocationBlocked.cause` of each."""

    def __init__(self) -> None:
        self._by_cause: dict[Hashable, dict[Item, None]] = {}
        self._causes: dict[Item, Hashable] = {}

    def __contains__(self, item: Item) -> bool:
        return item in self._causes

    def add(self, item: Item, cause: Hashable) -> None:
        self.discard(item)
        self._causes[item] = cause
        self._by_cause.setdefault(cause, {})[item] = None

    def discard(self, item: Item) -> None:
        cause = self._causes.pop(item, None)
        if cause is not None:
            items = self._by_cause[cause]
            del items[item]
            if not items:
                del self._by_cause[cause]

    def pop_waiting_for(self, cause: Hashable) -> list[Item]:
        """Remove and return all objects that waited for `cause`, in the order of their arrival."""
        items = list(self._by_cause.pop(cause, ()))
        for item in items:
            del self._causes[item]
        return items
