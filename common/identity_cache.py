"""Remembers results for large immutable objects, which cannot be hashed, or only slowly."""

import functools
from collections.abc import Callable
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")

# Enough for the services of the largest stack. Each entry may keep an outdated object in memory.
_ENTRIES = 512


class _Same(Generic[A]):
    """A key that is equal only for the same object. It keeps the object, so its id stays unique."""

    __slots__ = ("value",)

    def __init__(self, value: A) -> None:
        self.value = value

    def __hash__(self) -> int:
        return id(self.value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.value is self.value


def cache_by_identity(function: Callable[Concatenate[A, P], T]) -> Callable[Concatenate[A, P], T]:
    """Keep the last results of a pure function. Nobody may change its arguments or its result.

    Only the first argument counts by its identity. The others have to be hashable.
    """

    @functools.lru_cache(_ENTRIES)
    def calculate(key: _Same[A], /, *args: Any, **kwargs: Any) -> T:
        return function(key.value, *args, **kwargs)

    @functools.wraps(function)
    def cached(value: A, /, *args: Any, **kwargs: Any) -> T:
        return calculate(_Same(value), *args, **kwargs)

    return cached
