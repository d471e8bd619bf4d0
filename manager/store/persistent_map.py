"""An immutable mapping, from which a changed copy can be created quickly.

The copy shares most of its data with the old mapping.

The data is a tree. A leaf is a dict with about a hundred entries at most. A full leaf is split into
a branch with 64 children, except at the lowest level. At each level, the next six bits of a key's
hash select the child. A change copies only one leaf and the branches above it, so it is fast even
in a large mapping. The old mapping stays the same.

A writer that makes many changes before other code sees the result can use a `MutationToken`.
Branches that belong to this owner are changed in place, which saves copies.
"""

from collections.abc import Generator, Hashable, Iterator
from typing import Any, Generic, TypeVar

import msgspec

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")

_BITS = 6
_WIDTH = 1 << _BITS
_MASK = _WIDTH - 1
_LEAF_MAX = 100
_DEPTH_MAX = 5  # at this depth, leaves are not split any more
# Mask for the bits of a hash that are used. Calculations with larger numbers are slower.
_HASH = (1 << _BITS * _DEPTH_MAX) - 1

STEP = 500  # number of entries to process between two pauses

# A leaf is a dict[K, V]; a branch is a list of _WIDTH items (a child node or None), followed by its
# owner.
_Node = Any


class MutationToken:
    """Marks the branches that one writer has created, and that no other code has seen yet."""

    __slots__ = ()


class PersistentMap(msgspec.Struct, Generic[K, V], frozen=True, eq=False, gc=False):
    """An immutable mapping. Its order is undefined, so callers have to sort the items."""

    # `gc=False` saves work for the garbage collector. It is safe, because these objects cannot form
    # reference cycles.
    _root: _Node = {}
    _count: int = 0

    @classmethod
    def from_single_leaf(cls, items: dict[K, V]) -> "PersistentMap[K, V] | None":
        """Return a mapping of `items`, or None if they do not fit into one leaf.

        The caller must not change `items` any more.
        """
        return cls(items, len(items)) if len(items) <= _LEAF_MAX else None

    @classmethod
    def build_incrementally(cls, items: dict[K, V]) -> Generator[None, None, "PersistentMap[K, V]"]:
        """Create a mapping of `items`, which the caller must not change any more.

        This is faster than adding the items one by one. It happens in small steps, so that other
        code can run in between.
        """
        if (small := cls.from_single_leaf(items)) is not None:
            return small
        branch: list[_Node] = [None] * (_WIDTH + 1)
        for count, (key, value) in enumerate(items.items()):
            place = hash(key) & _MASK
            child = branch[place]
            if child is None:
                branch[place] = {key: value}
            else:
                child[key] = value
            if not count % STEP:
                yield
        for place in range(_WIDTH):
            child = branch[place]
            branch[place] = None if child is None else _grown(child, 1)
            yield
        return cls(branch, len(items))

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        return self.keys()

    def get(self, key: K) -> V | None:
        """Return the value of `key`, or None."""
        node = self._root
        if type(node) is list:
            bits = hash(key) & _HASH
            node = node[bits & _MASK]
            while type(node) is list:
                bits >>= _BITS
                node = node[bits & _MASK]
            if node is None:
                return None
        found: V | None = node.get(key)
        return found

    def put(self, key: K, value: V, own: MutationToken | None = None) -> "PersistentMap[K, V]":
        """Return a copy of this mapping with `key` set to `value`.

        `own` marks the branches that one writer has created. They are changed in place, not copied.
        So if `own` is given, do not use the old mapping any more.
        """
        root = node = self._root
        bits, depth = hash(key) & _HASH, 0
        above: list[_Node] | None = None
        place = 0
        while type(node) is list:
            if own is None or node[_WIDTH] is not own:
                node = node.copy()
                node[_WIDTH] = own
                if above is None:
                    root = node
                else:
                    above[place] = node
            above, place = node, bits & _MASK
            node = above[place]
            bits >>= _BITS
            depth += 1
        leaf = {} if node is None else node.copy()
        before = len(leaf)
        leaf[key] = value
        after = len(leaf)
        if after > _LEAF_MAX and depth < _DEPTH_MAX:
            leaf = _split(leaf, depth, own)
        if above is None:
            root = leaf
        else:
            above[place] = leaf
        return PersistentMap(root, self._count + after - before)

    def put_all(self, items: dict[K, V]) -> "PersistentMap[K, V]":
        """Return a copy of this mapping with all `items` added. Each leaf is copied only once.

        The caller must not change `items` any more.
        """
        if not items:
            return self
        root, added = _merged(self._root, items, 0)
        return PersistentMap(root, self._count + added)

    def without(self, key: K, own: MutationToken | None = None) -> "PersistentMap[K, V]":
        """Return a mapping with the same items except `key`. For `own`, see `put`."""
        if self.get(key) is None:
            return self
        return PersistentMap(_without(self._root, hash(key), key, own), self._count - 1)

    def items(self) -> Iterator[tuple[K, V]]:
        for leaf in _leaves(self._root):
            yield from leaf.items()

    def keys(self) -> Iterator[K]:
        for leaf in _leaves(self._root):
            yield from leaf

    def values(self) -> Iterator[V]:
        for leaf in _leaves(self._root):
            yield from leaf.values()


def _merged(node: _Node, items: dict[Any, Any], depth: int) -> tuple[_Node, int]:
    """Return `node` with `items` added, and the number of new keys."""
    if type(node) is not list:
        leaf = node | items if node else items
        return _grown(leaf, depth), len(leaf) - len(node or ())
    parts: dict[int, dict[Any, Any]] = {}
    for key, value in items.items():
        place = (hash(key) >> (_BITS * depth)) & _MASK
        if (part := parts.get(place)) is None:
            parts[place] = {key: value}
        else:
            part[key] = value
    copied, count = node.copy(), 0
    copied[_WIDTH] = None
    for place, part in parts.items():
        copied[place], added = _merged(copied[place], part, depth + 1)
        count += added
    return copied, count


def _grown(leaf: dict[Any, Any], depth: int) -> _Node:
    if len(leaf) <= _LEAF_MAX or depth == _DEPTH_MAX:
        return leaf
    branch = _split(leaf, depth, None)
    return [None if child is None else _grown(child, depth + 1) for child in branch]


def _split(leaf: dict[Any, Any], depth: int, own: MutationToken | None) -> list[_Node]:
    branch: list[_Node] = [None] * _WIDTH
    for key, value in leaf.items():
        place = (hash(key) >> (_BITS * depth)) & _MASK
        child = branch[place]
        if child is None:
            branch[place] = {key: value}
        else:
            child[key] = value
    branch.append(own)
    return branch


def _without(node: _Node, bits: int, key: Any, own: MutationToken | None) -> _Node:
    if type(node) is not list:
        leaf = node.copy()
        del leaf[key]
        return leaf
    copied = node
    if own is None or node[_WIDTH] is not own:
        copied = node.copy()
        copied[_WIDTH] = own
    place = bits & _MASK
    # Remove empty branches. Otherwise, more and more of them would remain, because new keys are
    # added and deleted for years.
    copied[place] = _without(node[place], bits >> _BITS, key, own) or None
    return copied if any(copied[:_WIDTH]) else {}


def _leaves(node: _Node | None) -> Iterator[dict[Any, Any]]:
    if node is None:
        return
    if type(node) is list:
        for child in node[:_WIDTH]:
            yield from _leaves(child)
    else:
        yield node
