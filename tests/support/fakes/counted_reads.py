"""Counts the objects that code reads from a store's lists, for tests of how its cost grows."""

import collections
from collections.abc import Hashable, Iterator

import pytest

from common.model.base import Object
from manager.store.tables import Table


def count_reads(monkeypatch: pytest.MonkeyPatch) -> collections.Counter[type[Object]]:
    """Return the numbers of objects that `find` and `all` yield from now on, by kind."""
    reads = collections.Counter[type[Object]]()
    find, every = Table.find, Table.all

    def counted_find(table: Table, index: str, key: Hashable) -> list[Object]:
        found = find(table, index, key)
        reads.update(map(type, found))
        return found

    def counted_all(table: Table) -> Iterator[Object]:
        for found in every(table):
            reads[type(found)] += 1
            yield found

    monkeypatch.setattr(Table, "find", counted_find)
    monkeypatch.setattr(Table, "all", counted_all)
    return reads
