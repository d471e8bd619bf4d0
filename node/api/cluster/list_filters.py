"""Filters the lists of the cluster's objects without holding the event loop."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from common.cpu_offload import run_cpu_bound
from common.model.base import Object

if TYPE_CHECKING:
    from manager.store.store import Store

T = TypeVar("T")
Filters = Mapping[str, Sequence[str]]


async def filter_objects(
    store: "Store", kind: type[Object], filters: Filters, select: Callable[[Filters], T]
) -> T:
    """Return `select(filters)`, which compares each stored `kind` with each filter's values."""
    values = sum(map(len, filters.values()))
    return await run_cpu_bound(store.view().count(kind) * (values + 1), lambda: select(filters))
