"""Keeps the endpoint table, and calculates the changes that each node needs.

The endpoint table tells nodes the addresses of services, tasks and other nodes. A node's part of
the table depends only on its topics, which are mostly the networks that it uses
(`endpoint_entries.py`). Items with the same topics form a section, which is encoded once for all
nodes. Nodes with the same topics form a group. Therefore, a change is usually calculated once for
each group, not for each node.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from common.protocol.endpoint_table import (
    EncodedChange,
    NetworkItem,
    UnorderedDigest,
    encode_change,
    encode_items,
    entry_key,
)
from manager.dispatcher.assignments.endpoint_entries import EndpointTableEntry, Topics

Key = tuple[str, ...]


class EntryDelta(msgspec.Struct, frozen=True):
    """The old and the new entry for one key of the table. None means that there is no entry."""

    old: EndpointTableEntry | None
    new: EndpointTableEntry | None


Deltas = Mapping[Key, EntryDelta]


class TopicSection:
    """The items of the endpoint table that have the same topics."""

    def __init__(self) -> None:
        self.items: dict[Key, NetworkItem] = {}
        self.digest = UnorderedDigest()
        self._encoded: bytes | None = None

    @property
    def encoded(self) -> bytes:
        """Return all items in encoded form. The result is stored until an item changes."""
        if self._encoded is None:
            self._encoded = encode_items(self.items.values())
        return self._encoded

    def set(self, at: Key, item: NetworkItem | None) -> None:
        self._encoded = None
        old = self.items.pop(at, None)
        if old is not None:
            self.digest.remove(old)
        if item is not None:
            self.items[at] = item
            self.digest.add(item)


class EndpointTable:
    """The endpoint table at the last call of `pop_changes`, and the changes since then.

    A node that gets the complete table between two calls of `pop_changes` therefore needs exactly
    the changes that the next calls return.
    """

    def __init__(self) -> None:
        self._entries: dict[Key, EndpointTableEntry] = {}
        self._next: dict[
            Key, EndpointTableEntry | None
        ] = {}  # changes that the next call of `pop_changes` applies
        self._owned: dict[str, tuple[Key, ...]] = {}
        self._sections: dict[Topics, TopicSection] = {}
        self._by_topic: dict[str, dict[Topics, None]] = {}

    def replace_entries(self, owner: str, entries: Iterable[EndpointTableEntry]) -> None:
        """Replace all entries of the object `owner` by `entries`, at the next `pop_changes`.

        `owner` consists of the object's kind and id.
        """
        new = {entry_key(entry.item): entry for entry in entries}
        for gone in self._owned.get(owner, ()):
            if gone not in new:
                self._next[gone] = None
        for at, entry in new.items():
            if self._newest(at) != entry:
                self._next[at] = entry
        if new:
            self._owned[owner] = tuple(new)
        else:
            self._owned.pop(owner, None)

    def owner_topics(self, owner: str) -> Topics:
        """Return the topics of all entries of `owner`.

        This includes the changes that the next call of `pop_changes` will apply.
        """
        entries = (self._newest(at) for at in self._owned.get(owner, ()))
        return frozenset().union(*(entry.topics for entry in entries if entry is not None))

    @property
    def is_dirty(self) -> bool:
        return bool(self._next)

    def pop_changes(self) -> Deltas:
        """Apply and return all changes since the last call.

        Entries that have changed back to their old value are left out.
        """
        changed, self._next = self._next, {}
        deltas = {at: EntryDelta(self._entries.get(at), new) for at, new in changed.items()}
        deltas = {at: delta for at, delta in deltas.items() if delta.old != delta.new}
        for at, delta in deltas.items():
            self._set(at, delta)
        return deltas

    def snapshot(self, topics: Topics) -> EncodedChange:
        """Return all items of the endpoint table that a node needs.

        `topics` are the ids of the networks of its containers, and EVERYWHERE.
        """
        sections = [section for _, section in self._sections_with(topics)]
        return encode_change(
            (section.encoded for section in sections),
            sum(len(section.items) for section in sections),
            complete=True,
        )

    def digest(self, topics: Topics) -> str:
        """Return the digest of the items that `snapshot` returns for `topics`."""
        total = UnorderedDigest()
        for _, section in self._sections_with(topics):
            total.merge(section.digest)
        return total.hex

    def change_for_new_topics(
        self, deltas: Deltas, before: Topics, after: Topics
    ) -> EncodedChange | None:
        """Return the change for a node that now follows other topics, or None if nothing changes.

        `deltas` is the result of the last `pop_changes`. The node followed the topics `before`
        until now. From now on, it follows the topics `after`.
        """
        puts, removes = _items_and_keys(deltas, before, after)
        for topics, section in self._sections_with(after - before):
            if not topics & before:
                puts += (item for at, item in section.items.items() if at not in deltas)
        for topics, section in self._sections_with(before - after):
            if not topics & after:
                removes += (at for at in section.items if at not in deltas)
        return _change(puts, removes)

    def _sections_with(self, topics: Topics) -> Iterator[tuple[Topics, TopicSection]]:
        """Return all sections that have at least one of `topics`."""
        found: dict[Topics, None] = {}
        for topic in sorted(topics):
            found |= self._by_topic.get(topic, {})
        return ((each, self._sections[each]) for each in found)

    def _newest(self, at: Key) -> EndpointTableEntry | None:
        return self._next[at] if at in self._next else self._entries.get(at)

    def _set(self, at: Key, delta: EntryDelta) -> None:
        old, new = delta.old, delta.new
        if old is not None and (new is None or new.topics != old.topics):
            section = self._sections[old.topics]
            section.set(at, None)
            if not section.items:
                self._drop(old.topics)
        if new is None:
            del self._entries[at]
            return
        self._entries[at] = new
        if new.topics not in self._sections:
            self._sections[new.topics] = TopicSection()
            for topic in new.topics:
                self._by_topic.setdefault(topic, {})[new.topics] = None
        self._sections[new.topics].set(at, new.item)

    def _drop(self, topics: Topics) -> None:
        del self._sections[topics]
        for topic in topics:
            del self._by_topic[topic][topics]
            if not self._by_topic[topic]:
                del self._by_topic[topic]


def topics_in_deltas(deltas: Deltas) -> Topics:
    """Return all topics of the entries in `deltas`."""
    found: set[str] = set()
    for delta in deltas.values():
        for entry in (delta.old, delta.new):
            if entry is not None:
                found |= entry.topics
    return frozenset(found)


def encode_topic_changes(deltas: Deltas, topics: Topics) -> EncodedChange | None:
    """Return the change for all nodes that follow `topics`, or None if nothing changes for them."""
    return _change(*_items_and_keys(deltas, topics, topics))


def _change(puts: list[NetworkItem], removes: list[Key]) -> EncodedChange | None:
    if not puts and not removes:
        return None
    return encode_change([encode_items(puts)], len(puts), removes=removes)


def _items_and_keys(
    deltas: Deltas, before: Topics, after: Topics
) -> tuple[list[NetworkItem], list[Key]]:
    puts: list[NetworkItem] = []
    removes: list[Key] = []
    for at, delta in deltas.items():
        had = delta.old is not None and bool(delta.old.topics & before)
        if delta.new is not None and delta.new.topics & after:
            if not had or delta.old is None or delta.old.item != delta.new.item:
                puts.append(delta.new.item)
        elif had:
            removes.append(at)
    return puts, removes
