"""Manages the snapshot files of one member, including one that is being received.

Call its methods in a thread: they block. Saving, reading and receiving may happen in different
threads.
"""

import contextlib
import re
import sys
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from common.disk import lookup, state_files
from manager.raft.errors import (
    EncryptionKeyMissing,
    IntegrityCheckFailed,
    LogCorrupted,
    NewerFormat,
)
from manager.raft.keyring import Keyring
from manager.raft.message import SnapshotMeta
from manager.raft.snapshot_file import SnapshotReader, SnapshotWriter

_NAME = re.compile("snapshot-([0-9a-f]{16})-[0-9a-f]{16}")
_RETAINED = 2  # number of snapshots to keep; a follower may still be receiving the older one


class SnapshotStore:
    """The directory with the snapshots of one member.

    File names contain index and term. The name of an incomplete file ends with .tmp.
    """

    def __init__(self, directory: Path, keyring: Keyring) -> None:
        self._directory = directory
        self._keyring = keyring
        self._receiving: SnapshotWriter | None = None

    def newest(self) -> tuple[SnapshotMeta | None, dict[Path, LogCorrupted]]:
        """Return the newest undamaged snapshot, and all corrupt ones that are newer.

        This also tells the keyring which data keys the snapshots need. Raises NewerFormat,
        EncryptionKeyMissing, IntegrityCheckFailed or OSError if a snapshot is not corrupt, but
        cannot be read for another reason. After an undamaged snapshot was found, errors in older
        ones are ignored.
        """
        damaged: dict[Path, LogCorrupted] = {}
        paths = self._paths()
        while paths:
            path = paths.pop()
            try:
                found = self._check(path)
            except LogCorrupted as error:
                damaged[path] = error
            else:
                self._record_keys(paths)
                return found, damaged
        return None, damaged

    def _check(self, path: Path) -> SnapshotMeta:
        """Check a snapshot, record its key, and return its description.

        Raises LogCorrupted if it is corrupt, and the other errors of `SnapshotReader`.
        """
        with SnapshotReader(path, self._keyring) as reader:
            self._keyring.register_file(path.name, reader.key_id)
            if self._path(reader.meta) != path:
                raise LogCorrupted(path, 0, f"its content belongs to entry {reader.meta.index}")
            reader.verify()
            return reader.meta

    def _record_keys(self, paths: Iterable[Path]) -> None:
        """Record which data keys the snapshots in `paths` need, so that these keys are kept."""
        for path in paths:
            with (
                contextlib.suppress(
                    LogCorrupted, NewerFormat, EncryptionKeyMissing, IntegrityCheckFailed, OSError
                ),
                SnapshotReader(path, self._keyring) as reader,
            ):
                self._keyring.register_file(path.name, reader.key_id)

    def quarantine(self, path: Path, error: LogCorrupted) -> None:
        """Move a corrupt snapshot out of this directory.

        Otherwise, releases before 0.2.0 would read it.
        """
        moved = self._directory.with_name(f"{self._directory.name}-{path.name}")
        path.rename(moved)
        state_files.quarantine(
            moved, error.what, "Nothing is lost: the log still has the same data."
        )

    def save(
        self, meta: SnapshotMeta, pieces: Iterable[bytes], breathe: Callable[[], None]
    ) -> SnapshotMeta:
        """Save the state in `pieces` as a snapshot. Return `meta` with its size and CRC.

        `breathe` is called after each piece, so that other threads can run.
        """
        path = self._path(meta)
        writer = SnapshotWriter(path.with_name(path.name + ".tmp"), meta, self._keyring)
        try:
            for piece in pieces:
                writer.write_chunk(piece)
                breathe()
            return writer.finish(path)
        except BaseException:
            with contextlib.suppress(OSError):
                writer.abort()
            raise

    def prune(self, pinned: Collection[SnapshotMeta]) -> None:
        """Delete all snapshots except the newest two and those in `pinned`.

        If the newest snapshot is encrypted with the current data key, and the second newest with an
        older key, the second newest is deleted too, unless it is in `pinned`.
        """
        kept = {self._path(meta) for meta in pinned}
        paths = [path for path in self._paths() if _NAME.fullmatch(path.name)]
        renewed = bool(paths) and self._keyring.uses_current_key(paths[-1].name)
        for age, path in enumerate(reversed(paths[:-1]), 2):
            stays = age <= _RETAINED and (self._keyring.uses_current_key(path.name) or not renewed)
            if path not in kept and not stays:
                path.unlink(missing_ok=True)
                self._keyring.on_file_deleted(path.name)

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes | None:
        """Return a part of a snapshot's state, or None if the snapshot was deleted or replaced.

        Raises LogCorrupted, EncryptionKeyMissing or IntegrityCheckFailed.

        Errors of the disk are raised as LogCorrupted too, because they only affect this snapshot.
        """
        try:
            with self._open(meta) as reader:
                return reader.read(offset, length) if reader.meta == meta else None
        except FileNotFoundError:
            return None
        except OSError as error:
            what = f"it cannot be read: {error.strerror or error}"
            raise LogCorrupted(self._path(meta), offset, what) from error

    def stream_to(
        self,
        meta: SnapshotMeta,
        take: Callable[[memoryview], None],
        breathe: Callable[[], None],
        piece_bytes: int,
    ) -> None:
        """Pass the whole state of a snapshot to `take`, piece by piece."""
        with self._open(meta) as reader:
            for frame in reader.chunks():
                view = memoryview(frame)
                for begin in range(0, len(view), piece_bytes):
                    take(view[begin : begin + piece_bytes])
                    breathe()

    def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> None:
        """Write the next part of a snapshot from the leader.

        A part at offset 0 starts a new snapshot.
        """
        if offset == 0:
            self.discard_received()
            temporary = self._directory / "snapshot-received.tmp"
            self._receiving = SnapshotWriter(temporary, meta, self._keyring)
        assert self._receiving
        assert self._receiving.size == offset, "the core takes chunks in order"
        self._receiving.write_chunk(data)

    def discard_received(self) -> None:
        """Delete the received parts of an incomplete snapshot."""
        if self._receiving:
            self._receiving.abort()
            self._receiving = None

    def install_received(self, meta: SnapshotMeta) -> None:
        """Complete the received snapshot, and store it with the other snapshots."""
        assert self._receiving
        done = self._receiving.finish(self._path(meta))
        self._receiving = None
        assert done == meta, "the core has checked size and CRC"

    def _open(self, meta: SnapshotMeta) -> SnapshotReader:
        return SnapshotReader(self._path(meta), self._keyring)

    def _path(self, meta: SnapshotMeta) -> Path:
        return self._directory / f"snapshot-{meta.index:016x}-{meta.term:016x}"

    def _paths(self) -> list[Path]:
        found = lookup.glob(self._directory, "snapshot-*")
        return sorted(path for path in found if path.suffix != ".tmp")


def index_from_file_name(path: Path) -> int:
    """Return the index of the last entry in a snapshot, by its file name.

    For an invalid name, return a number that is higher than any index.
    """
    found = _NAME.fullmatch(path.name)
    return int(found[1], 16) if found else sys.maxsize
