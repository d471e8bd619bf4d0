"""Writes the layers for a COPY of a directory, and reuses unchanged ones of the last build."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from common.asyncio_tasks import read_in_thread
from worker.builder import copy_index, layer_parts
from worker.builder.build_request import KeptContext
from worker.builder.copy_index import EntryRecords, Index, Rewrite
from worker.builder.copy_sources import CopySource
from worker.builder.file_tree import open_entry, walk
from worker.builder.layer_parts import IndexedTarWriter, Part
from worker.engine.filesystem.tar_pipe import run_in_thread
from worker.images.store.index import Layer
from worker.images.store.ingest import ImageIngest

Write = Callable[[CopySource, EntryRecords | None], Awaitable[IndexedTarWriter]]


class WrittenCopy(NamedTuple):
    """`files`: their digest for the cache key. Without `parts`, the tar stays whole."""

    files: str
    parts: list[Part | Layer]


class DirectoryCopy(NamedTuple):
    """A COPY of `source`, which `write` puts into the tar `path`.

    `key` stands for all that the layer depends on, except the files. `most`: the limit of parts.
    """

    context: KeptContext
    source: CopySource
    key: str
    path: Path
    most: int
    write: Write

    @property
    def has_changed(self) -> bool:
        inside = f"{self.source.path}/" if self.source.path else ""
        return any(path.startswith(inside) for path in self.context.changed)

    def hash_all(self) -> EntryRecords:
        """Read all files, only for the cache key. Blocks. Raises Invalid, OSError."""
        records = EntryRecords()
        with open_entry(self.source.root, self.source.path) as top:
            for entry in walk(top):
                records.add(entry)
        return records

    async def write_all(self, hashed: EntryRecords | None = None) -> WrittenCopy:
        """Read all files for the layer, and unless they are `hashed`, also for the cache key.

        Raises Invalid, OSError.
        """
        records = hashed or EntryRecords()
        tar = await self.write(self.source, None if hashed else records)

        def cut() -> list[Part]:
            parts = layer_parts.plan_parts(tar, self.most)
            parts = layer_parts.with_digests(self.path, parts)
            self._save(copy_index.new_index(tar, records, parts))
            return parts

        parts = await run_in_thread(cut)
        return WrittenCopy(records.hexdigest(), [*parts])

    async def write_changes(self, incoming: ImageIngest) -> WrittenCopy | None:
        """Read only the parts that `incoming` lacks. Return None if all files have to be read."""
        index = await read_in_thread(self._load)
        if not index:
            return None
        changed = await run_in_thread(
            partial(copy_index.changed_parts, index, self.source.path, self.context.written)
        )
        if changed is None:
            return None
        stored = [incoming.find_layer(part.digest, part.size) for part in index]
        kept = {n: layer for n, layer in enumerate(stored) if layer and n not in changed}
        if not kept:
            return None
        rewrite = Rewrite(index, set(range(len(index))) - kept.keys())
        records = EntryRecords()
        tar = await self.write(msgspec.structs.replace(self.source, visit=rewrite.visits), records)

        def cut() -> WrittenCopy | None:
            if (new := rewrite.cut(tar, records)) is None:
                return None
            new = layer_parts.with_digests(self.path, new)
            following = rewrite.next_index(tar, records, new)
            self._save(following)
            parts: list[Part | Layer] = [*new]
            for number, layer in kept.items():
                parts.insert(number, layer)
            return WrittenCopy(copy_index.files_digest(following), parts)

        return await run_in_thread(cut)

    def _load(self) -> Index:
        try:
            data = (self.context.earlier_indexes / self.key).read_bytes()
            return msgspec.msgpack.decode(data, type=Index)
        except (FileNotFoundError, msgspec.DecodeError):  # a full disk may have cut it short
            return []

    def _save(self, index: Index) -> None:
        if index:
            (self.context.indexes / self.key).write_bytes(msgspec.msgpack.encode(index))
