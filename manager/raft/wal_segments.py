"""Manages the segment files of the write-ahead log.

A segment is filled with zeros and synced before its first log entry is written. So later syncs
write only data, and the size of the file never changes. If a file is shorter than its header says,
it is corrupt. The next segment is usually prepared in advance, and old files can be used again
(wal_preallocation.py).

All methods block, and their calls must not overlap. After a failed write, no more records are
written. A failed sync is not repeated, because it is unknown which data is on the disk. The next
start reads the data that is really there.
"""

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from common.crypto.encryption import DecryptionFailed, FileCipher, new_salt
from common.disk import atomic_files, lookup
from manager.raft import file_io
from manager.raft.errors import IntegrityCheckFailed, LogCorrupted, NewerFormat
from manager.raft.keyring import Keyring
from manager.raft.message import HardState
from manager.raft.wal import (
    PLAIN_VERSION,
    VERSION,
    Record,
    RecordKind,
    RecordWriter,
    SegmentHeader,
    SegmentScan,
    SegmentTailKind,
    WalReplay,
    decrypt_record,
    hard_state_record,
    header_record,
    max_record_size,
    read_header,
    scan_segment,
)
from manager.raft.wal_preallocation import SegmentPreallocator

_HEADER_BYTES = 1024  # bytes; more than the first records of a segment need


class _Segment(msgspec.Struct):
    number: int
    path: Path
    # Index of the last entry in the segment. The segment can be removed when a snapshot contains
    # this entry.
    last_index: int
    key_id: str  # id of the data key; "": the segment is not encrypted
    spare_asked: bool = False  # True: a file for the next segment was already requested


class WalSegments:
    """All segments of one member, oldest first. Records are written to the last segment."""

    def __init__(
        self, *, directory: Path, member_id: str, segment_bytes: int, keyring: Keyring
    ) -> None:
        self._directory = directory
        self._member_id = member_id
        self._segment_bytes = segment_bytes
        self._keyring = keyring
        self._spares = SegmentPreallocator(directory, segment_bytes)
        self._segments: list[_Segment] = []
        self._handle = -1
        self._size = 0
        self._broken = 0  # errno of the write that has failed
        self._writer = RecordWriter()
        self._hard_state = HardState()
        self._torn = False  # True: the last write in the log is incomplete
        self._reappeared: list[Path] = []  # deleted segments that reappeared after a power failure

    def load(self, replay: WalReplay, covered: int = 0) -> Path:
        """Pass the records to `replay`, and open the last segment for writing.

        Return the path of this segment, or the path of the directory if there are no segments.

        `covered` is the index of the last entry in the newest snapshot. Nothing is changed on disk,
        so call `repair_after_crash` before the first `append`. Raises LogCorrupted, NewerFormat,
        EncryptionKeyMissing, IntegrityCheckFailed or OSError. After an error, `replay` has the
        records before it.
        """
        self._close_file()
        self._segments.clear()
        self._torn = False
        chain = 0
        tail = SegmentScan([], [], 0, 0, SegmentTailKind.CLEAN)
        sealer: FileCipher | None = None
        paths = sorted(lookup.glob(self._directory, "log-*.wal"))
        self._reappeared.clear()
        for path in paths:
            is_last = path is paths[-1]
            data = file_io.read_uncached(path) if is_last else path.read_bytes()
            tail = scan_segment(data)
            if self._is_beyond_gap(path, covered):
                replay.clear_entries()
                self._reappeared += self._forget_all()
                chain = 0
            header = self._check_header(path, tail, chain)
            sealer = self._sealer_of(path, header)
            segment = _Segment(header.number, path, 0, header.key_id)
            self._feed(replay, segment, tail, sealer)
            _check_end(path, data, header, tail, is_last=is_last)
            self._segments.append(segment)
            chain, self._size = tail.chain, header.size
        if not paths:
            return self._directory
        self._hard_state = replay.hard_state
        self._writer = RecordWriter(tail.end, tail.chain, sealer)
        self._handle = os.open(paths[-1], os.O_RDWR | os.O_CLOEXEC)
        self._torn = tail.tail is SegmentTailKind.TORN
        return paths[-1]

    def repair_after_crash(self) -> None:
        """Remove an incomplete write at the log's end, and old segments that have reappeared.

        Call this only after the whole log was checked.
        """
        if self._torn:
            # The rest of the incomplete write must not look like part of a later write.
            end = self._writer.position
            file_io.write_at(self._handle, bytes(self._size - end), end)
            os.fdatasync(self._handle)
            self._torn = False
        while self._reappeared:
            self._reappeared.pop().unlink()

    def append(self, records: Sequence[Record]) -> None:
        """Write and sync `records`.

        Raises OSError. After such an error, no more records can be written.
        """
        if not records:
            return
        with self._writing():
            self._room_for(sum(max_record_size(len(record.payload)) for record in records))
            self._write(self._writer.position, self._writer.encode(records))
            os.fdatasync(self._handle)
        segment = self._segments[-1]
        for record in records:
            self._note(segment, record)
        if self._writer.position > self._size // 2 and not segment.spare_asked:
            segment.spare_asked = True
            self._spares.prepare_spare()

    def rotate_if_key_changed(self) -> None:
        """Start a new segment if the data key has changed since the last segment was created."""
        if self._segments and self._segments[-1].key_id != self._keyring.current_key_id:
            with self._writing():
                self._next_segment(self._segment_bytes)

    def prune(self, index: int) -> None:
        """Remove the oldest segments that contain no entry after `index`.

        The last segment always stays.
        """
        gone: list[Path] = []
        while len(self._segments) > 1 and self._segments[0].last_index <= index:
            gone.append(self._segments.pop(0).path)
        self._spares.recycle(gone)
        for path in gone:
            self._keyring.on_file_deleted(path.name)

    def close(self) -> None:
        self._spares.close()
        self._close_file()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Run a write in this context. If it fails, all later writes are refused."""
        if self._broken:
            raise OSError(self._broken, "an earlier write has failed")
        self._broken = errno.EIO
        try:
            yield
        except OSError as error:
            self._broken = error.errno or errno.EIO  # a full disk must not look like a broken one
            raise
        self._broken = 0

    def _close_file(self) -> None:
        if self._handle >= 0:
            os.close(self._handle)
            self._handle = -1

    def _write(self, offset: int, data: bytes) -> None:
        try:
            file_io.write_at(self._handle, data, offset)
        except OSError:
            # The failed write may have left a part of a record that ends within a sector. A power
            # failure cannot cause this, so it would look like damage. Try to remove this part. If
            # that fails too, the first error is still reported.
            with contextlib.suppress(OSError):
                file_io.write_at(self._handle, bytes(len(data)), offset)
                os.fdatasync(self._handle)
            raise

    def _room_for(self, size: int) -> None:
        """Start a new segment if the current one has no room for `size` bytes.

        Also start a new segment if the current one is not encrypted, or has an older key.
        """
        if self._handle >= 0 and self._writer.position + size <= self._size:
            key_id = self._segments[-1].key_id
            if key_id and key_id == self._keyring.current_key_id:
                return
        self._next_segment(max(self._segment_bytes, size + _HEADER_BYTES))

    def _next_segment(self, size: int) -> None:
        number = self._segments[-1].number + 1 if self._segments else 1
        path = self._directory / _name(number)
        key = self._keyring.key_for_new_file(path.name)
        chain = self._writer.chain
        header = SegmentHeader(
            version=VERSION,
            member_id=self._member_id,
            number=number,
            size=size,
            previous_chain=chain,
            key_id=key.id,
            salt=new_salt(),
        )
        writer = RecordWriter()
        first = writer.encode([header_record(header)])
        writer.sealer = header.make_cipher(key)
        first += writer.encode([hard_state_record(self._hard_state)])
        handle = self._make_file(path, size, first)
        self._close_file()
        self._handle, self._size, self._writer = handle, size, writer
        self._segments.append(_Segment(number, path, 0, key.id))

    def _make_file(self, path: Path, size: int, first: bytes) -> int:
        """Create a file of `size` bytes that begins with `first`, and sync it.

        Return its file descriptor.
        """
        spare = self._spares.take_spare() if size == self._segment_bytes else None
        if spare is None:
            atomic_files.replace(path, first.ljust(size, b"\0"), mode=0o600)
            return os.open(path, os.O_RDWR | os.O_CLOEXEC)
        handle = os.open(spare, os.O_RDWR | os.O_CLOEXEC)
        try:
            file_io.write_at(handle, first, 0)
            os.fdatasync(handle)
            spare.rename(path)
            atomic_files.sync_directory(self._directory)
        except BaseException:
            os.close(handle)
            raise
        return handle

    def _sealer_of(self, path: Path, header: SegmentHeader) -> FileCipher | None:
        if header.version == PLAIN_VERSION:
            return None
        self._keyring.register_file(path.name, header.key_id)
        return header.make_cipher(self._keyring.key_for_file(path, header.key_id))

    def _feed(
        self, replay: WalReplay, segment: _Segment, found: SegmentScan, sealer: FileCipher | None
    ) -> None:
        places = zip(found.offsets[1:], found.records[1:], strict=True)
        for offset, stored in places:
            try:
                record = decrypt_record(stored, offset, sealer)
                replay.add_record(record)
                self._note(segment, record)
            except DecryptionFailed as error:
                raise IntegrityCheckFailed(segment.path, offset, segment.key_id) from error
            except (ValueError, IndexError, msgspec.MsgspecError) as error:
                raise LogCorrupted(segment.path, offset, str(error)) from error

    def _note(self, segment: _Segment, record: Record) -> None:
        if record.kind is RecordKind.ENTRY:
            segment.last_index = max(segment.last_index, record.index)
        elif record.kind is RecordKind.STATE:
            self._hard_state = msgspec.msgpack.decode(record.payload, type=HardState)

    def _is_beyond_gap(self, path: Path, covered: int) -> bool:
        """Whether the segments loaded so far are old ones that should have been removed.

        Removed segments can reappear if the power fails during their removal. In this case, there
        is a gap between the loaded segments and `path`, and the newest snapshot contains all
        entries of the loaded segments.
        """
        return bool(
            self._segments
            and path.name > _name(self._segments[-1].number + 1)
            and all(segment.last_index <= covered for segment in self._segments)
        )

    def _forget_all(self) -> list[Path]:
        paths = [segment.path for segment in self._segments]
        self._segments.clear()
        for path in paths:
            self._keyring.on_file_deleted(path.name)
        return paths

    def _check_header(self, path: Path, found: SegmentScan, chain: int) -> SegmentHeader:
        """Return the header of the segment `path`.

        Raises NewerFormat, and LogCorrupted if this segment is corrupt or does not belong here.
        """
        if not found.records:
            raise LogCorrupted(path, 0, "the header of the file cannot be read")
        try:
            header = read_header(found.records[0])
        except (ValueError, msgspec.MsgspecError) as error:
            raise LogCorrupted(path, 0, str(error)) from error
        before = self._segments[-1] if self._segments else None
        if header.version > VERSION:
            raise NewerFormat(path, header.version, VERSION)
        if header.version < PLAIN_VERSION:
            raise LogCorrupted(path, 0, f"it has the unknown format {header.version}")
        if header.member_id != self._member_id:
            raise LogCorrupted(path, 0, f"it belongs to member {header.member_id}")
        if path.name != _name(header.number):
            raise LogCorrupted(path, 0, f"it was written as segment {header.number}")
        if before and (header.number != before.number + 1 or header.previous_chain != chain):
            raise LogCorrupted(path, 0, f"it does not follow {before.path.name}")
        return header


def _check_end(
    path: Path, data: bytes, header: SegmentHeader, found: SegmentScan, *, is_last: bool
) -> None:
    """Raise LogCorrupted if records may be missing at the end of a segment."""
    if len(data) != header.size:
        raise LogCorrupted(path, len(data), f"the file was {header.size} bytes long")
    if found.tail is SegmentTailKind.DAMAGED or (
        found.tail is SegmentTailKind.TORN and not is_last
    ):
        raise LogCorrupted(path, found.end, "a record is damaged")


def _name(number: int) -> str:
    return f"log-{number:016d}.wal"


def wal_member_id(directory: Path) -> str:
    """Return the id of the member whose log is in `directory`.

    Call it in a thread: it blocks. Raises LogCorrupted.
    """
    for path in sorted(lookup.glob(directory, "log-*.wal")):
        with path.open("rb") as file:
            records = scan_segment(file.read(_HEADER_BYTES)).records
        if records:
            with contextlib.suppress(ValueError, msgspec.MsgspecError):
                return read_header(records[0]).member_id
    raise LogCorrupted(directory, 0, "no file contains the id of the member")
