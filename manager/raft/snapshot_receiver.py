"""Receives a snapshot from the leader, part by part.

Only the parts that wait for the disk are in memory. `take_pending_writes` returns them, and they
are written to a file before they are confirmed to the leader.
"""

import zlib

import msgspec

from manager.raft.message import ProtocolError, SnapshotChunk, SnapshotMeta


class SnapshotPart(msgspec.Struct, frozen=True):
    """A part of the state in a snapshot, from `offset` on. Offset 0 starts a new file."""

    meta: SnapshotMeta
    offset: int
    data: bytes


class SnapshotReceiver:
    """Accepts the parts of a snapshot in order. Other parts are ignored, and requested again."""

    def __init__(self, size_max: int, waiting_max: int) -> None:
        """`size_max` limits the snapshot, and `waiting_max` the parts that wait for the disk.

        Both are in bytes.
        """
        self.meta: SnapshotMeta | None = None
        self.wanted = 0  # position of the next part in the snapshot
        self.complete = False
        self._size_max = size_max
        self._waiting_max = waiting_max
        self._crc = 0
        self._parts: list[SnapshotPart] = []
        self._waiting = 0
        self._discard = False

    def add_chunk(self, chunk: SnapshotChunk) -> None:
        """Accept `chunk` if it is the next part, and not too much data waits for the disk.

        If `chunk` belongs to another snapshot, drop the current one, and receive the other.

        Raises ProtocolError if the snapshot is too large, or if the data differs from the leader's
        description of the snapshot. If the data differs, all parts are dropped.
        """
        meta, size = chunk.meta, len(chunk.data)
        if meta.size > self._size_max:
            raise ProtocolError(
                f"a snapshot of {meta.size} bytes is larger than this manager accepts"
            )
        if meta != self.meta:
            self.abort()
            self.meta = meta
        if chunk.offset != self.wanted or self.complete or self._is_held_up(size):
            return
        if self.wanted + size > meta.size:
            self.abort()
            raise ProtocolError(f"snapshot {meta.index} is longer than announced")
        if size or not meta.size:
            self._take(SnapshotPart(meta, chunk.offset, chunk.data))

    def _is_held_up(self, size: int) -> bool:
        return bool(self._parts) and self._waiting + size > self._waiting_max

    def _take(self, part: SnapshotPart) -> None:
        self._parts.append(part)
        self._waiting += len(part.data)
        self._crc = zlib.crc32(part.data, self._crc)
        self.wanted += len(part.data)
        self.complete = self.wanted == part.meta.size
        if self.complete and self._crc != part.meta.crc:
            self.abort()
            raise ProtocolError(f"snapshot {part.meta.index} was damaged on its way")

    def abort(self) -> None:
        """Stop receiving the current snapshot. Its data on disk will be deleted.

        If the snapshot is already complete (see `finish`), nothing happens, because its last parts
        still have to be written.
        """
        if self.meta is None:
            return
        self._discard = self._discard or self.wanted > 0
        self._parts.clear()
        self._waiting = 0
        self.finish()

    def finish(self) -> None:
        """Record that the snapshot is complete. The next part belongs to another snapshot."""
        self.meta = None
        self.wanted = self._crc = 0
        self.complete = False

    @property
    def has_pending_writes(self) -> bool:
        return self._discard or bool(self._parts)

    def take_pending_writes(self) -> tuple[bool, tuple[SnapshotPart, ...]]:
        """Return whether to delete the data received so far, and the parts to write after that."""
        taken = (self._discard, tuple(self._parts))
        self._discard = False
        self._parts.clear()
        self._waiting = 0
        return taken
