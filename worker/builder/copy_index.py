"""Finds the layers (parts) of a large COPY whose files in a cached build context have changed.

The index of a COPY has each part's digest, and what its files add to the cache key. Nothing but
uploads changes a kept context, and each upload names its paths, so no time of a file is trusted.
Whatever is unusual, such as a hard link, gets a pass over all files. Does no I/O.
"""

import bisect
import hashlib
import itertools
import os
from collections.abc import Collection, Iterable, Sequence

import msgspec

from worker.builder.file_tree import EntryHash, FileEntry
from worker.builder.layer_parts import IndexedTarWriter, Part, cut_parts

_GROWTH = 2  # split the layers again once one has grown by this factor

Position = list[str]  # the names in a path; positions are sorted as the files of a tar


class EntryRecords(EntryHash):
    """An `EntryHash` that keeps what it has hashed of each entry."""

    def __init__(self) -> None:
        super().__init__(with_owner=False)
        self.paths: list[str] = []
        self.has_hard_links = False
        self._data = bytearray()
        self._offsets = [0]

    def hexdigest(self) -> str:
        return hashlib.sha256(self._data).hexdigest()

    def add(self, entry: FileEntry) -> FileEntry:
        added = super().add(entry)
        self.paths.append(entry.path)
        self._offsets.append(len(self._data))
        if entry.info.st_nlink > 1 and not entry.is_directory:
            self.has_hard_links = True
        return added

    def between(self, start: int, stop: int) -> bytes:
        """Return what was hashed of the entries with these numbers."""
        return bytes(self._data[self._offsets[start] : self._offsets[stop]])

    def _update(self, data: bytes) -> None:
        self._data += data


class IndexedPart(msgspec.Struct, frozen=True):
    """A part with the files from the path `first` on.

    `records` is their share of the cache key. Above `max_size`, the layer is cut anew.
    """

    first: bytes
    digest: str
    size: int
    max_size: int
    records: bytes

    @property
    def position(self) -> Position:
        return _position(os.fsdecode(self.first))


Index = list[IndexedPart]  # without the last part, which has only directories


def files_digest(index: Index) -> str:
    """Return the digest that an `EntryHash` of all files would have."""
    return hashlib.sha256(b"".join(part.records for part in index)).hexdigest()


def new_index(tar: IndexedTarWriter, records: EntryRecords, parts: Sequence[Part]) -> Index:
    """Return the index of a COPY of all files, or [] if it can have none."""
    offset = _offset(tar, records)
    with_files = [part for part in parts if part.members]
    if offset is None or not with_files or with_files[0].members.stop <= offset + 1:
        return []
    mean_size = sum(part.size for part in with_files) // len(with_files)
    return [
        _indexed(number, part, records, offset, _GROWTH * max(part.size, mean_size))
        for number, part in enumerate(with_files)
    ]


class Rewrite:
    """The parts of `index` that have to be written again, by their numbers."""

    def __init__(self, index: Index, numbers: Iterable[int]) -> None:
        self.index = index
        self.numbers = sorted(set(numbers))
        self._starts = [part.position for part in index]
        self._shared = {above for start in self._starts for above in _parents(start)}

    def visits(self, path: str) -> bool:
        """Say whether the tar needs `path`. The last part needs all shared directories."""
        return path in self._shared or _part_number(self._starts, path) in self.numbers

    def cut(self, tar: IndexedTarWriter, records: EntryRecords) -> list[Part] | None:
        """Return these parts and the last one, from a tar of the visited paths; or else None."""
        offset = _offset(tar, records)
        if offset is None:
            return None
        positions = [_position(path) for path in records.paths]
        inner = [offset + bisect.bisect_left(positions, start) for start in self._starts[1:]]
        cuts = [0, *inner, len(tar.names)]
        groups = [range(cuts[number], cuts[number + 1]) for number in self.numbers]
        names = zip(records.paths[1:], tar.names[offset + 1 :], strict=True)
        shared = {name for path, name in names if path in self._shared}
        parts = cut_parts(tar, groups, {*tar.names[: offset + 1], *shared})
        for number, part in zip(self.numbers, parts, strict=False):
            if part.size > self.index[number].max_size:
                return None
        return parts

    def next_index(
        self, tar: IndexedTarWriter, records: EntryRecords, parts: Sequence[Part]
    ) -> Index:
        """Return the index with `parts`, which `cut` has returned, and which have digests."""
        offset = len(tar.names) - len(records.paths)
        index = self.index.copy()
        for number, part in zip(self.numbers, parts, strict=False):
            index[number] = _indexed(number, part, records, offset, index[number].max_size)
        return index


def changed_parts(index: Index, directory: str, written: Collection[str]) -> set[int] | None:
    """Return the numbers of the parts that contain `written`; None if a boundary has changed.

    `directory` is the source of the COPY. It and `written` are relative to the context.
    """
    starts = [part.position for part in index]
    fixed = {above for start in starts for above in (*_parents(start), "/".join(start))}
    inside = f"{directory}/" if directory else ""
    numbers = set()
    for whole_path in written:
        path = whole_path.removeprefix(inside)
        if inside.startswith(f"{whole_path}/"):
            return None
        if not whole_path.startswith(inside):
            continue
        if path in fixed:
            return None
        numbers.add(_part_number(starts, path))
    return numbers


def _offset(tar: IndexedTarWriter, records: EntryRecords) -> int | None:
    """Return by how much an entry's number in the tar is higher; None if that differs by entry.

    The tar begins with the directories down to the target, which stands for the first entry.
    A link in the image may lead a directory elsewhere, and even onto the files of another one.
    """
    offset = len(tar.names) - len(records.paths)
    if records.has_hard_links or offset < -1:
        return None
    prefix = f"{tar.names[offset]}/" if offset >= 0 else ""
    expected = [prefix + path for path in records.paths[1:]]
    return offset if tar.names[offset + 1 :] == expected else None


def _indexed(
    number: int, part: Part, records: EntryRecords, offset: int, max_size: int
) -> IndexedPart:
    start = part.members.start - offset if number else 0
    first = os.fsencode(records.paths[start])
    hashed = records.between(start, part.members.stop - offset)
    return IndexedPart(first, part.digest, part.size, max_size, hashed)


def _position(path: str) -> Position:
    return path.split("/") if path else []


def _parents(position: Position) -> Iterable[str]:
    return itertools.accumulate(position[:-1], "{}/{}".format)


def _part_number(starts: Sequence[Position], path: str) -> int:
    return bisect.bisect_right(starts, _position(path)) - 1
