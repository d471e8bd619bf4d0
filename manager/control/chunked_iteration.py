"""Processes many objects in small steps, so that the event loop can do other work in between.

The functions are generators that yield between two steps. `manager/control/loop.py` runs them with
pauses for other work, and `exhaust_iterator` runs them without a break.
"""

import heapq
import itertools
import operator
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import TypeVar

from common.model.base import Object

STEP = 1000  # number of objects in one step, which takes a few milliseconds

T = TypeVar("T")
O = TypeVar("O", bound=Object)  # noqa: E741 - the stored kind, as usual for a type variable

by_age = operator.attrgetter("created_at", "id")  # sort key: oldest first


def for_each_in_chunks(objects: Iterable[T], do: Callable[[T], object]) -> Iterator[None]:
    """Call `do` with each object, in small steps."""
    for count, object in enumerate(objects, 1):
        do(object)
        if not count % STEP:
            yield


def sorted_by_age(
    objects: Iterable[O], wanted: Callable[[O], object] | None = None
) -> Generator[None, None, Iterator[O]]:
    """Return the objects, oldest first, in small steps. `wanted` selects objects; None: all."""
    left, runs = iter(objects), []
    while some := list(itertools.islice(left, STEP)):
        runs.append(sorted(filter(wanted, some), key=by_age))
        yield
    return heapq.merge(*runs, key=by_age)


def exhaust_iterator(steps: Iterable[None]) -> None:
    """Run all steps without a break."""
    deque(steps, maxlen=0)
