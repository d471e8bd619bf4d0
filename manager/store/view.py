"""Reads the store (View), and writes to it in transactions (Tx).

A View is one state that never changes. A Tx is a View of the newest state that can also write. Its
changes take effect together or not at all.
"""

import datetime as dt
from collections.abc import Callable, Hashable, Iterator
from operator import attrgetter
from typing import Any, TypeVar, cast

from msgspec.structs import force_setattr, replace

from common.errors import Conflict
from common.model.base import ZERO_TIME, Object, Version
from common.model.cluster import Cluster
from common.model.node import Node
from manager.store import new_fields
from manager.store.change import (
    Event,
    apply_delete,
    apply_put,
    encode_delete,
    encode_put,
    encode_update,
)
from manager.store.release_gates import GATED_KINDS
from manager.store.tables import BY_TYPE, Tables

ENTRY_BYTES_MAX = 1_500_000  # a log entry with this many bytes accepts no further transactions
# A log entry with this many changes accepts no further transactions, because applying it blocks the
# event loop.
ENTRY_CHANGES_MAX = 500

_AGE = attrgetter("created_at", "id")

O = TypeVar("O", bound=Object)  # noqa: E741 - the stored kind, as usual for a type variable
T = TypeVar("T")

Derived = dict[object, Any]  # the results of `View.derive`


class View:
    """A consistent state of all objects. `version` is the index of its last committed log entry."""

    def __init__(self, tables: Tables, version: int, derived: Derived | None = None) -> None:
        self._tables = tables
        self.version = version
        self._derived = {} if derived is None else derived

    def derive(self, function: Callable[..., T], *arguments: Hashable) -> T:
        """Return `function(self, *arguments)`, called only once for each version of the store.

        Readers share the result: it must not depend on the time, and nobody may change it. The view
        of a restricted caller keeps its own results.
        """
        key = function, arguments
        if key not in self._derived:
            self._derived[key] = function(self, *arguments)
        found: T = self._derived[key]
        return found

    def fork(self) -> Tables:
        """Return a copy of the state. Changes of the copy do not affect the original."""
        return self._tables.fork()

    def table_identity(self, kind: type[Object]) -> object:
        """Return the table of `kind`, to compare by identity; a change replaces it."""
        return self._tables.table(kind)

    def get(self, kind: type[O], id: str) -> O | None:
        """Return the object with this id, or None."""
        # The annotation replaces a `cast`, which would cost a call
        found: Any = self._tables.get(kind, id)
        return found  # type: ignore[no-any-return]

    def find(self, kind: type[O], **by: Hashable) -> list[O]:
        """Return all objects of `kind`, or only those with a certain key in an index (`tables.py`).

        The objects are sorted from the oldest to the newest, and then by id.
        """
        table = self._tables.table(kind)
        if len(by) > 1:
            raise TypeError(f"find takes one index at a time, not {', '.join(by)}")
        found = table.find(*by.popitem()) if by else list(table.all())
        if len(found) > 1:
            found.sort(key=_AGE)
        return cast("list[O]", found)

    def has(self, kind: type[Object], **by: Hashable) -> bool:
        """Whether `find` would return any object. `by` is one index and its key."""
        return self.count(kind, **by) > 0

    def all(self, kind: type[O]) -> Iterator[O]:
        """Yield all objects of `kind`, in an undefined order.

        A transaction must not write during the iteration.
        """
        return cast("Iterator[O]", self._tables.table(kind).all())

    def count(self, kind: type[Object], **by: Hashable) -> int:
        """Return the number of objects of `kind`, or the number that `find` would return."""
        table = self._tables.table(kind)
        return table.count(*by.popitem()) if by else len(table)


class Tx(View):
    """A transaction on the newest state, including writes that are still in progress.

    All objects that it writes share one Version object. This Version has a provisional number
    (`change.PROVISIONAL`) until the index of the log entry is known. Then this index is filled in,
    so the written objects become the committed ones without a copy.
    """

    def __init__(self, tables: Tables, version: int, now: dt.datetime, provisional: int) -> None:
        """`tables` belong only to this transaction.

        `provisional` is the unique version number of the written objects until the commit.
        """
        super().__init__(tables, version)
        self._now = now
        self._written = Version(index=provisional)
        self.events: list[Event] = []  # changes made by this transaction
        self.encoded: list[bytes] = []  # the changes in `events`, encoded for the log
        self.size = 0  # size of the encoded changes in bytes

    @property
    def now(self) -> dt.datetime:
        """Return the time that the written objects get."""
        return self._now

    def derive(self, function: Callable[..., T], *arguments: Hashable) -> T:
        """Do not cache, because a transaction can still change."""
        return function(self, *arguments)

    def set_commit_index(self, index: int) -> None:
        """Fill in the index of the log entry that contains the changes."""
        force_setattr(self._written, "index", index)

    @property
    def is_full(self) -> bool:
        """Whether this transaction is as large as an entry of the log should be.

        If so, control loops leave further changes to the next transaction.
        """
        return self.size >= ENTRY_BYTES_MAX or len(self.events) >= ENTRY_CHANGES_MAX

    @property
    def remaining_capacity(self) -> int:
        """Return how many more changes this transaction has room for, or 0 if it is full."""
        return 0 if self.is_full else ENTRY_CHANGES_MAX - len(self.events)

    def capacity_for(self, object: Object) -> int:
        """Return how many more objects like `object` this transaction has room for, at least 1."""
        size = len(encode_put(object))
        return max(min(self.remaining_capacity, (ENTRY_BYTES_MAX - self.size) // size), 1)

    def put(self, object: O) -> O:
        """Create or replace `object`. Return it as it was stored, with its new version.

        If the object has not changed, nothing is written. Raises Conflict if its name must be
        unique and another object has it, or if `new_fields.py` refuses one of its fields.
        """
        old = self._tables.get(type(object), object.id)
        if old == object:
            return object
        self._check_name(object, old)
        if type(object).__name__ in GATED_KINDS:
            new_fields.check_fields_supported(object, self.all(Cluster), self.all(Node))
        if old is not None:
            created_at = old.created_at
        else:
            created_at = self._now if object.created_at == ZERO_TIME else object.created_at
        written = replace(
            object, created_at=created_at, updated_at=self._now, version=self._written
        )
        event = apply_put(self._tables, written, old, self._written)
        self._note(event, encode_put(written) if old is None else encode_update(written, old))
        stamped: Any = event.object  # the annotation replaces a `cast`, which would cost a call
        return stamped  # type: ignore[no-any-return]

    def change(self, old: O, **fields: Any) -> O:
        """Change some fields of `old`, which must be the current object.

        This is faster than `apply_put`.

        The change must not affect the spec or the name. Unlike `apply_put`, this method always
        writes. It does not check whether `old` is current. If it is not, newer changes are lost.
        """
        written: Any = replace(old, updated_at=self._now, version=self._written, **fields)
        self._tables.put(written, old)
        self._note(Event("update", written, old), encode_update(written, old))
        return written  # type: ignore[no-any-return]

    def delete(self, kind: type[Object], id: str) -> None:
        """Delete the object with this id, if it exists."""
        old = self._tables.get(kind, id)
        if old is not None:
            self._note(apply_delete(self._tables, old), encode_delete(kind, id))

    def _note(self, event: Event, encoded: bytes) -> None:
        self.events.append(event)
        self.encoded.append(encoded)
        self.size += len(encoded)

    def _check_name(self, object: Object, old: Object | None) -> None:
        kind = BY_TYPE[type(object)]
        if not kind.unique_name:
            return
        names = kind.indexes["name"]
        # The object already has these names, so no other object can have them.
        kept = () if old is None else names(old)
        for name in names(object):
            if name in kept:
                continue
            for other in self._tables.table(kind.type).find("name", name):
                if other.id != object.id:
                    # Scripts look for Docker's words, which differ for networks.
                    what = "network with name" if kind.name == "network" else kind.name
                    raise Conflict(
                        f"name conflicts with an existing object: {what} {name} already"
                        " exists; choose another name or remove that one first"
                    )
