"""Counts the items in the collections of objects, to find collections that grow forever."""

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Set
from typing import Any

from manager.store.store import Store

_OURS = ("common.", "manager.", "worker.")
_COLLECTIONS = (dict, set, frozenset, list, tuple, deque)
_LEFT_OUT = (Store,)  # the size of the store is limited, and `bench.soak` tests that


def census(*roots: object, skip: Set[str] = frozenset()) -> Counter[str]:
    """Return the number of items in each collection of `roots`, and of all objects they refer to.

    The keys are "Class.attribute". The collections of all objects of a class are added up. The
    attributes in `skip` are left out, with all that only they refer to.
    """
    found: Counter[str] = Counter()
    seen: set[int] = set()
    left: list[tuple[str, object]] = [("", root) for root in roots]
    while left:
        name, item = left.pop()
        if name in skip or id(item) in seen or isinstance(item, _LEFT_OUT):
            continue
        seen.add(id(item))
        if isinstance(item, _COLLECTIONS):
            found[name] += len(item)
            left += [(name, each) for each in _items(item)]
        elif type(item).__module__.startswith(_OURS):
            left += [(f"{type(item).__name__}.{key}", value) for key, value in _attributes(item)]
    return found


def _items(item: Any) -> Iterator[object]:
    if isinstance(item, Mapping):
        yield from item.values()
    elif not isinstance(item, Set) or item:
        yield from item


def _attributes(item: object) -> Iterator[tuple[str, object]]:
    yield from getattr(item, "__dict__", {}).items()
    for kind in type(item).__mro__:
        names = getattr(kind, "__slots__", ())
        for name in (names,) if isinstance(names, str) else names:
            if hasattr(item, name):
                yield name, getattr(item, name)
