"""Keeps the latest log entries of a member in memory, and tracks which configuration applies.

        base                commit        stable       last
    ──────┼────────────────────┼────────────┼────────────┼
     snapshot  entries in memory, applied at most up to min(commit, stable)

`stable` is the last entry that is certainly on disk. Only entries up to `stable` are applied, are
confirmed to the leader, and count for a majority. `commit` can also be higher than `stable`.
"""

from collections.abc import Iterable, Sequence

from manager.raft.message import (
    Configuration,
    Entry,
    EntryKind,
    ProtocolError,
    SnapshotMeta,
    decode_configuration,
)


class RaftLog:
    """The log entries after `base_index`. A snapshot contains the effects of earlier entries."""

    def __init__(
        self,
        base_index: int = 0,
        base_term: int = 0,
        configuration: Configuration | None = None,
        entries: Iterable[Entry] = (),
    ) -> None:
        """`configuration` is the configuration in the snapshot. `entries` are already on disk."""
        self.base_index = base_index
        self.base_term = base_term
        self.commit = base_index
        self.applied = base_index
        self.bytes = 0  # size of the entries in memory, in bytes
        self._entries: list[Entry] = []
        # Pairs of an entry's index and the configuration that applies from this entry on. The
        # oldest pair comes first. There is always at least one.
        self._configurations = [(base_index, configuration or Configuration())]
        self._extend(entries)
        self.stable = self._handed = self.last_index

    @property
    def last_index(self) -> int:
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base_term

    @property
    def configuration(self) -> Configuration:
        """Return the newest configuration.

        It applies as soon as it is in the log, even before it is committed.
        """
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> int:
        return self._configurations[-1][0]

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration that applies after the entry `index`."""
        for at, configuration in reversed(self._configurations):
            if at <= index:
                return configuration
        raise IndexError(f"the configuration at {index} is compacted")

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if the entry is too old, or not here yet."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._entries[index - self.base_index - 1].term
        return None

    def slice(self, first: int, last: int, bytes_max: int | None = None) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, but not more than `bytes_max` bytes.

        If there is an entry, at least one is returned, even if it is larger.
        """
        begin = first - self.base_index - 1
        assert begin >= 0, f"entry {first} is compacted"
        entries = self._entries[begin : max(last - self.base_index, begin)]
        if bytes_max is None:
            return tuple(entries)
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.data)
            if size > bytes_max and count:
                return tuple(entries[:count])
        return tuple(entries)

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends with this index and term is at least as complete as this log.

        See thesis 3.6.1.
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Return index and term of the last entry up to `index` whose term is at most `term`.

        The search ends at `base_index`.

        This helps a leader to find the last common entry of two logs. It needs only one message for
        each term in which the logs differ, and not one for each entry.
        """
        index = min(index, self.last_index)
        while index > self.base_index and (self.term_at(index) or 0) > term:
            index -= 1
        return index, self.term_at(index) or 0

    def append(self, entry: Entry) -> None:
        """Append `entry`, which this member has created as the leader."""
        assert entry.index == self.last_index + 1, "the log has no gaps"
        self._extend((entry,))

    def append_from_leader(self, entries: Sequence[Entry]) -> None:
        """Add `entries` from the leader. They follow an entry that both logs have.

        Existing entries are removed only if they differ, because an old message must not remove
        newer entries.
        """
        for position, entry in enumerate(entries):
            if self.term_at(entry.index) == entry.term or entry.index <= self.base_index:
                continue
            if entry.index <= self.last_index:
                self._truncate(entry.index)
            self._extend(entries[position:])
            return

    def commit_to(self, index: int) -> bool:
        """Record that all entries up to `index` are committed. Return whether this was new."""
        index = min(index, self.last_index)
        if index <= self.commit:
            return False
        self.commit = index
        return True

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Return the entries to write to disk next. When they are on disk, call `on_persisted`."""
        entries = self.slice(max(self._handed, self.base_index) + 1, self.last_index)
        self._handed = self.last_index
        return entries

    @property
    def has_unwritten(self) -> bool:
        return self._handed < self.last_index

    def on_persisted(self, entries: Sequence[Entry]) -> None:
        """Record that `entries` are on disk, except for those that were replaced meanwhile."""
        for entry in reversed(entries):
            if self.term_at(entry.index) == entry.term:
                self.stable = max(self.stable, entry.index)
                return

    def take_committed(self, count_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, which are committed and on this member's disk.

        If there is an entry, at least one is returned, even if it is larger than `bytes_max`.
        """
        last = min(self.commit, self.stable, self.applied + count_max)
        if last <= self.applied:
            return ()
        entries = self.slice(self.applied + 1, last, bytes_max)
        self.applied = entries[-1].index
        return entries

    def tail_start_index(self, index: int, entries_max: int, bytes_max: int) -> int:
        """Go back from `index` as far as the limits allow, and return the index reached.

        After the returned index and up to `index`, there are at most `entries_max` entries, with at
        most `bytes_max` bytes in total.
        """
        first, size = index, 0
        while first > max(self.base_index, index - entries_max):
            size += len(self._entries[first - self.base_index - 1].data)
            if size > bytes_max:
                break
            first -= 1
        return first

    def compact(self, index: int) -> None:
        """Remove the entries up to `index` from memory, because a snapshot contains them."""
        index = min(index, self.applied)
        if index <= self.base_index:
            return
        term = self.term_at(index)
        assert term is not None
        gone = index - self.base_index
        self.bytes -= sum(len(entry.data) for entry in self._entries[:gone])
        del self._entries[:gone]
        self.base_index, self.base_term = index, term
        while len(self._configurations) > 1 and self._configurations[1][0] <= index:
            del self._configurations[0]

    def reset_to_snapshot(self, meta: SnapshotMeta) -> None:
        """Remove all entries, because a snapshot from the leader replaces them."""
        self._entries.clear()
        self.bytes = 0
        self.base_index = self.commit = self.applied = self.stable = self._handed = meta.index
        self.base_term = meta.term
        self._configurations = [(meta.index, meta.configuration)]

    def _extend(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._entries.append(entry)
            self.bytes += len(entry.data)
            if entry.kind is EntryKind.CONFIGURATION:
                configuration = decode_configuration(entry.data)
                self._configurations.append((entry.index, configuration))

    def _truncate(self, index: int) -> None:
        """Remove the entry `index` and all later ones. Raises ProtocolError if it is committed."""
        if index <= self.commit:
            raise ProtocolError(
                f"entry {index} conflicts with committed entries (up to {self.commit})"
            )
        first = index - self.base_index - 1
        self.bytes -= sum(len(entry.data) for entry in self._entries[first:])
        del self._entries[first:]
        self.stable = min(self.stable, index - 1)
        self._handed = min(self._handed, index - 1)
        while self._configurations[-1][0] >= index and len(self._configurations) > 1:
            self._configurations.pop()
