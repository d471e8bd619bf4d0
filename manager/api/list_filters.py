"""Applies Docker's list filters, such as `{"name": ["we"], "label": ["tier=web"]}`.

An item has to pass all filters. It passes a filter if it matches one of the filter's values. Only a
filter for labels is different: the item must have all of these labels.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

from common.errors import Invalid

T = TypeVar("T")

Filters = Mapping[str, Sequence[str]]
Test = Callable[[T, str], bool]

_ALL_MUST_HOLD = frozenset({"label", "node.label"})


def apply_filters(items: Iterable[T], filters: Filters, tests: Mapping[str, Test[T]]) -> list[T]:
    """Return the items that pass all filters. Raises Invalid for a wrong filter."""
    return list(iter_matching(items, filters, tests))


def iter_matching(
    items: Iterable[T], filters: Filters, tests: Mapping[str, Test[T]]
) -> Iterator[T]:
    """Yield the items that pass all filters. Raises Invalid for a wrong filter."""
    for name in filters:
        if name not in tests:
            known = ", ".join(sorted(name for name in tests if not name.startswith("_")))
            raise Invalid(f"filter {name!r} is not known; use one of {known}")
    return (item for item in items if _passes(item, filters, tests))


def _passes(item: T, filters: Filters, tests: Mapping[str, Test[T]]) -> bool:
    for name, values in filters.items():
        combine = all if name in _ALL_MUST_HOLD else any
        if values and not combine(tests[name](item, value) for value in values):
            return False
    return True


def parse_filter_choice(name: str, value: str, allowed: Iterable[str]) -> str:
    """Return `value` in lower case. Raises Invalid if the filter `name` does not allow it."""
    choices = tuple(allowed)
    if value.lower() not in choices:
        raise Invalid(f"filter {name}={value} is not valid; use {' or '.join(choices)}")
    return value.lower()
