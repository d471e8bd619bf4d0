"""Writes and reads the files of snapshots. A file is written as a stream, and read at any position.

Call these methods in a thread: they block. The format is:

  magic
  length and CRC-32 of the description · the description (MessagePack)
  frames: length and CRC-32 of the encrypted data · the encrypted data
  size and CRC-32 of the state · authentication tag · CRC-32 of this line

Each frame contains `frame_bytes` bytes of the state, and the last frame contains the rest. So the
position of a frame can be calculated from its number. The CRC of a frame also covers the
description and the frame's number. The CRC at the end of the file also covers the description. So a
part of another file, or a missing end, is always noticed.

Frames are encrypted (common/crypto/encryption.py) with a key that only this file uses. A frame can
be decrypted only with its number. The tag at the end covers the description, the size and the CRC
of the state. So a change of these values, or a wrong keyring, is noticed before any frame is read.

Files of version 2 without a key id are not encrypted, and have no tag at the end. Files of version
1 contain the whole state in one piece after the description. Both can still be read.
"""

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from common.crypto.encryption import OVERHEAD, DataKey, DecryptionFailed, FileCipher, new_salt
from common.disk import atomic_files
from common.wire.messagepack import UNREADABLE
from manager.raft import file_io
from manager.raft.errors import IntegrityCheckFailed, LogCorrupted, check_format_version
from manager.raft.keyring import Keyring
from manager.raft.message import Configuration, SnapshotMeta

FRAME_BYTES = 256 << 10
_MAGIC = b"SHOALSNAPSHOT 2\n"
_MAGIC_1 = b"SHOALSNAPSHOT 1\n"
_HEAD = struct.Struct(">II")
_END = struct.Struct(">QI")
_CRC = struct.Struct(">I")
_NUMBER = struct.Struct(">QI")
_FRAME_CONTEXT = struct.Struct(">cQ")
_END_CONTEXT = b"E"
_DESCRIPTION_MAX = 1 << 20
# Number of bytes of a snapshot between two syncs. With more bytes, the syncs of the log would have
# to wait longer.
_SYNC_BYTES = 8 << 20


class _Description(msgspec.Struct, frozen=True, array_like=True):
    index: int
    term: int
    configuration: Configuration
    frame_bytes: int
    key_id: str = ""  # id of the data key; "": the file is not encrypted
    salt: bytes = b""

    def __post_init__(self) -> None:
        if self.frame_bytes <= 0:
            raise ValueError(f"frames cannot have {self.frame_bytes} bytes")

    def sealer(self, key: DataKey) -> FileCipher:
        return FileCipher.for_file(key, self.salt, f"shoal snapshot {self.index} {self.term}")


class SnapshotWriter:
    """Writes the file of a snapshot. The file has a temporary name until `finish` is called."""

    def __init__(
        self,
        temporary: Path,
        meta: SnapshotMeta,
        keyring: Keyring,
        *,
        frame_bytes: int = FRAME_BYTES,
    ) -> None:
        """`meta` describes the snapshot. Its size and CRC need not be known yet."""
        self.size = 0
        self.crc = 0
        self._meta = meta
        self._path = temporary
        self._keyring = keyring
        self._frame_bytes = frame_bytes
        self._frame = bytearray()
        self._number = 0
        key = keyring.key_for_new_file(temporary.name)
        described = _Description(
            meta.index, meta.term, meta.configuration, frame_bytes, key.id, new_salt()
        )
        self._sealer = described.sealer(key)
        self._description = description = msgspec.msgpack.encode(described)
        self._seed = zlib.crc32(description)
        flags = os.O_CREAT | os.O_TRUNC | os.O_WRONLY | os.O_CLOEXEC
        self._handle = os.open(temporary, flags, 0o600)
        self._position = self._synced = 0
        try:
            self._put(_MAGIC + _HEAD.pack(len(description), self._seed) + description)
        except OSError:
            self.abort()
            raise

    def write_chunk(self, piece: bytes | memoryview) -> None:
        """Write the next bytes of the state."""
        self.size += len(piece)
        self.crc = zlib.crc32(piece, self.crc)
        self._frame += piece
        while len(self._frame) >= self._frame_bytes:
            self._put_frame(bytes(memoryview(self._frame)[: self._frame_bytes]))
            del self._frame[: self._frame_bytes]

    def finish(self, path: Path) -> SnapshotMeta:
        """Complete and sync the file, and give it its final name. Return its description."""
        if self._frame:
            self._put_frame(bytes(self._frame))
        end = _END.pack(self.size, self.crc)
        end += self._sealer.seal(b"", _END_CONTEXT + end + self._description)
        self._put(end + _CRC.pack(zlib.crc32(end, self._seed)))
        os.fsync(self._handle)
        self._close()
        self._path.rename(path)
        atomic_files.sync_directory(path.parent)
        self._keyring.on_file_renamed(self._path.name, path.name)
        return msgspec.structs.replace(self._meta, size=self.size, crc=self.crc)

    def abort(self) -> None:
        """Delete the incomplete file."""
        self._close()
        self._path.unlink(missing_ok=True)
        self._keyring.on_file_deleted(self._path.name)

    def _put_frame(self, payload: bytes) -> None:
        stored = self._sealer.seal(payload, _frame_context(self._number))
        crc = _frame_crc(self._seed, self._number, stored)
        self._put(_HEAD.pack(len(stored), crc) + stored)
        self._number += 1

    def _put(self, data: bytes) -> None:
        file_io.write_at(self._handle, data, self._position)
        self._position += len(data)
        if self._position - self._synced >= _SYNC_BYTES:
            os.fdatasync(self._handle)
            self._synced = self._position

    def _close(self) -> None:
        if self._handle >= 0:
            os.close(self._handle)
            self._handle = -1


class SnapshotReader:
    """Reads the file of a snapshot. Use it in a `with` statement.

    `key_id` is "" if the file is not encrypted.
    """

    def __init__(self, path: Path, keyring: Keyring) -> None:
        """Open a file, and check all parts except the frames.

        Raises LogCorrupted, NewerFormat, EncryptionKeyMissing, IntegrityCheckFailed or OSError.
        """
        self._path = path
        self._keyring = keyring
        self.key_id = ""
        self._sealer: FileCipher | None = None
        self._handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self._length = os.fstat(self._handle).st_size
            self._read_head()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> "SnapshotReader":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        os.close(self._handle)

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes of the state from `offset` on, or fewer at the end of the state.

        Raises LogCorrupted, IntegrityCheckFailed or OSError.
        """
        length = min(length, self.meta.size - offset)
        if length <= 0:
            return b""
        if not self._frame_bytes:
            return self._read_at(self._begin + offset, length)
        first, last = offset // self._frame_bytes, (offset + length - 1) // self._frame_bytes
        data = b"".join(self._frame(number) for number in range(first, last + 1))
        skipped = offset - first * self._frame_bytes
        return data if len(data) == length else data[skipped : skipped + length]

    def verify(self) -> None:
        """Check the state for damage, without decrypting it.

        Raises LogCorrupted or OSError.
        """
        if self._frame_bytes:
            for number in range(-(-self.meta.size // self._frame_bytes)):
                self._stored(number)
        else:
            for _ in self.chunks():
                pass

    def chunks(self) -> Iterator[bytes]:
        """Yield the whole state, piece by piece.

        Raises LogCorrupted, IntegrityCheckFailed or OSError, perhaps only after the last piece.
        """
        crc, step = 0, self._frame_bytes or FRAME_BYTES
        for offset in range(0, self.meta.size, step):
            piece = self.read(offset, step)
            crc = zlib.crc32(piece, crc)
            yield piece
        if crc != self.meta.crc:
            raise LogCorrupted(self._path, self._begin, "the state is damaged")

    def _read_head(self) -> None:
        head = self._read_at(0, len(_MAGIC) + _HEAD.size)
        check_format_version(self._path, head, _MAGIC)
        magic = head[: len(_MAGIC)]
        if magic not in (_MAGIC, _MAGIC_1) or len(head) < len(_MAGIC) + _HEAD.size:
            raise LogCorrupted(self._path, 0, "this is not a snapshot, or it has another version")
        size, self._seed = _HEAD.unpack_from(head, len(_MAGIC))
        description = self._read_at(len(head), min(size, _DESCRIPTION_MAX))
        if len(description) != size or zlib.crc32(description) != self._seed:
            what = "the snapshot's description is damaged"
            raise LogCorrupted(self._path, len(head), what)
        self._begin = len(head) + size
        try:
            (self._read_version_1 if magic == _MAGIC_1 else self._read_version_2)(description)
        except UNREADABLE as error:
            what = f"the snapshot's description cannot be read: {error}"
            raise LogCorrupted(self._path, len(head), what) from error

    def _read_version_1(self, description: bytes) -> None:
        self._frame_bytes = 0
        self.meta = msgspec.msgpack.decode(description, type=SnapshotMeta)
        self._check_length(self._begin + self.meta.size)

    def _read_version_2(self, description: bytes) -> None:
        described = msgspec.msgpack.decode(description, type=_Description)
        if described.key_id:
            self.key_id = described.key_id
            self._sealer = described.sealer(
                self._keyring.key_for_file(self._path, described.key_id)
            )
        length = _END.size + self._overhead
        place = self._length - length - _CRC.size
        stored = self._read_at(place, length + _CRC.size) if place >= self._begin else b""
        end, seal = stored[: _END.size], stored[_END.size : length]
        if not end or stored[length:] != _CRC.pack(zlib.crc32(end + seal, self._seed)):
            what = "the end of the snapshot is missing or damaged"
            raise LogCorrupted(self._path, max(place, 0), what)
        self._unseal(seal, _END_CONTEXT + end + description, place)
        size, crc = _END.unpack(end)
        self.meta = SnapshotMeta(
            described.index, described.term, described.configuration, size, crc
        )
        self._frame_bytes = described.frame_bytes
        count = -(-size // self._frame_bytes)
        self._check_length(
            self._begin + size + count * self._extra + length + _CRC.size,
        )

    def _check_length(self, expected: int) -> None:
        if self._length != expected:
            what = f"the file was {expected} bytes long"
            raise LogCorrupted(self._path, min(self._length, expected), what)

    @property
    def _extra(self) -> int:
        """Return how many bytes each frame needs in the file, besides its part of the state."""
        return _HEAD.size + self._overhead

    @property
    def _overhead(self) -> int:
        """Return how many bytes encryption adds to a frame."""
        return OVERHEAD if self._sealer else 0

    def _unseal(self, stored: bytes, context: bytes, place: int) -> bytes:
        try:
            return self._sealer.open(stored, context) if self._sealer else stored
        except DecryptionFailed as error:
            raise IntegrityCheckFailed(self._path, place, self.key_id) from error

    def _frame(self, number: int) -> bytes:
        stored, place = self._stored(number)
        return self._unseal(stored, _frame_context(number), place)

    def _stored(self, number: int) -> tuple[bytes, int]:
        """Return the encrypted data of a frame, and its position. Raises LogCorrupted."""
        place = self._begin + number * (self._frame_bytes + self._extra)
        length = min(self._frame_bytes, self.meta.size - number * self._frame_bytes)
        data = self._read_at(place, length + self._extra)
        stored = data[_HEAD.size :]
        head = _HEAD.pack(len(stored), _frame_crc(self._seed, number, stored))
        if data[: _HEAD.size] != head or len(stored) != length + self._overhead:
            raise LogCorrupted(self._path, place, f"frame {number} is damaged")
        return stored, place

    def _read_at(self, offset: int, length: int) -> bytes:
        return os.pread(self._handle, length, offset)


def _frame_context(number: int) -> bytes:
    return _FRAME_CONTEXT.pack(b"F", number)


def _frame_crc(seed: int, number: int, stored: bytes) -> int:
    return zlib.crc32(stored, zlib.crc32(_NUMBER.pack(number, seed)))
