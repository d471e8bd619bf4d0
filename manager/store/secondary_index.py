"""Finds the ids of objects by a key, such as the ids of all tasks on a node.

A transaction only records the changes of an index. They are applied when a key is looked up, or
when there are many of them. This saves work, because tasks change often, but few callers ask for
the tasks of a node.
"""

from collections.abc import Callable, Collection, Generator, Hashable, Iterable
from typing import Any

from common.model.base import Object
from manager.store.persistent_map import STEP, MutationToken, PersistentMap

Keys = Collection[Hashable]
# An immutable set of ids. Most sets are small. Up to some hundred ids, copying a dict is faster
# than changing a persistent map.
Ids = tuple[str, ...] | dict[str, bool] | PersistentMap[str, bool]
_FEW = 8  # up to this many ids, a tuple is used
_SOME = 500  # up to this many ids, a dict is used; for more, a persistent map
NOTED_MAX = 5000  # number of recorded changes after which they are applied, which takes about 20 ms


# Recorded changes as a flat list: key, id, whether the id was added, next key, … With a tuple for
# each change, Python's garbage collector would have to visit all these tuples.
Moves = list[Any]


class Index:
    """Finds the ids of objects by a key. Only its owner (`own`) may record changes in it."""

    __slots__ = ("_noted", "_state", "own")

    def __init__(
        self, base: "PersistentMap[Hashable, Ids] | Index", own: MutationToken | None = None
    ) -> None:
        self.own = own
        self._noted = base.pending_change_count if isinstance(base, Index) else 0
        # The content of the index without the recorded changes, and the recorded changes. Both are
        # set together, because other threads may read them.
        self._state: tuple[PersistentMap[Hashable, Ids] | Index, Moves] = base, []

    @property
    def pending_change_count(self) -> int:
        """Return how many recorded changes have to be applied before the next lookup."""
        return self._noted + len(self._state[1]) // 3

    @classmethod
    def build_incrementally(
        cls, keys: Callable[[Any], Keys], objects: Iterable[Object]
    ) -> Generator[None, None, "Index"]:
        """Create the index of `objects` in small steps. `keys` returns the keys of an object."""
        found: dict[Hashable, dict[str, bool]] = {}
        for count, object in enumerate(objects):
            for key in keys(object):
                if (ids := found.get(key)) is None:
                    found[key] = {object.id: True}
                else:
                    ids[object.id] = True
            if not count % STEP:
                yield
        tries: dict[Hashable, Ids] = {}
        for count, (key, ids) in enumerate(found.items()):
            tries[key] = _small(ids) or (yield from PersistentMap.build_incrementally(ids))
            if not count % STEP:
                yield
        return cls((yield from PersistentMap.build_incrementally(tries)))

    def fork(self, own: MutationToken) -> "Index":
        """Return a copy for the writer `own`.

        After that, no more changes may be recorded in the original index.
        """
        return Index(
            self if 0 < self.pending_change_count < NOTED_MAX else self._apply_changes(), own
        )

    def update_keys(
        self, id: str, before: Collection[Hashable], after: Collection[Hashable]
    ) -> None:
        """Record that the keys of the object `id` changed from `before` to `after`."""
        moves = self._state[1]
        for key in before:
            if key not in after:
                moves += key, id, False
        for key in after:
            if key not in before:
                moves += key, id, True

    def record_change(self, id: str, keys: Collection[Hashable], is_there: bool) -> None:
        """Record that the object `id` with these keys was added or removed."""
        moves = self._state[1]
        for key in keys:
            moves += key, id, is_there

    def get(self, key: Hashable) -> Ids:
        """Return the ids of the objects with this key."""
        return self._apply_changes().get(key) or ()

    def _apply_changes(self) -> PersistentMap[Hashable, Ids]:
        """Apply all recorded changes. Copies made with `fork` use the result too."""
        trie, moves = self._state
        noted = [moves]
        while isinstance(trie, Index):
            trie, moves = trie._state
            noted.append(moves)
        if not any(noted):
            return trie
        changes: dict[Hashable, dict[str, bool]] = {}
        for moves in reversed(noted):
            for key, id, is_there in zip(moves[::3], moves[1::3], moves[2::3], strict=True):
                if (ids := changes.get(key)) is None:
                    changes[key] = {id: is_there}
                else:
                    ids[id] = is_there
        own = MutationToken()
        for key, ids in changes.items():
            left = _changed(trie.get(key), ids)
            trie = trie.put(key, left, own) if len(left) else trie.without(key, own)
        self._state, self._noted = (trie, []), 0
        return trie


def _small(ids: dict[str, bool]) -> Ids | None:
    """Return `ids` as a tuple or dict, or None if there are too many. All values must be True."""
    return tuple(ids) if len(ids) <= _FEW else ids if len(ids) <= _SOME else None


def _changed(ids: Ids | None, changes: dict[str, bool]) -> Ids:
    """Return `ids` after `changes`: True adds an id, False removes it."""
    if not isinstance(ids, PersistentMap):
        left = (ids if isinstance(ids, dict) else dict.fromkeys(ids or (), True)) | changes
        if False in changes.values():
            left = {id: True for id, is_there in left.items() if is_there}
        small = _small(left)
        return PersistentMap[str, bool]().put_all(left) if small is None else small
    come = {id: True for id, is_there in changes.items() if is_there}
    ids = ids.put_all(come)
    if len(come) < len(changes):
        own = MutationToken()
        for id in changes.keys() - come.keys():
            ids = ids.without(id, own)
    return ids
