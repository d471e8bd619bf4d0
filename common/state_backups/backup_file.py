"""The format of a backup of the managers' state: written and read as a stream.

    SHOALBACKUP 1
    release 0.2.0                        the oldest release that reads this file
    length and CRC-32 of the header · header (MessagePack): id of the key, salt
    length · sealed piece                the first piece is the summary, the next ones are the state
    …
    0 · length · sealed end              number of pieces, and of bytes of the state
    length of the file up to here · SHOALBACKUPEND

Every piece is sealed: `encryption.py` encrypts it with a key that is derived for this file alone. A
piece can be decrypted only at its place in the file. So reading fails if a piece was changed, moved
or taken from another file. The last line shows that the file is complete. To check this, it is not
necessary to read the whole file.
"""

import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import BinaryIO, TypeVar

import msgspec

from common.crypto.encryption import DataKey, DecryptionFailed, FileCipher, new_salt
from common.errors import Invalid, ShoalError, Unauthorized
from common.model.base import Model

T = TypeVar("T")

PIECE_BYTES = 512 << 10  # size of a piece before compression
_FORMAT = 1
_OLDEST_RELEASE = "0.2.0"
_WORD = b"SHOALBACKUP "
_START = b"SHOALBACKUP %d\nrelease %s\n" % (_FORMAT, _OLDEST_RELEASE.encode())
_LINE_MAX = 64  # maximum length of each of the first two lines, in bytes
_HEAD = struct.Struct(">II")
_LENGTH = struct.Struct(">I")
_TOTAL = struct.Struct(">Q")
_LAST = b"SHOALBACKUPEND\n"
_TRAILER_BYTES = _TOTAL.size + len(_LAST)
_HEADER_MAX = 64 << 10
_SEALED_MAX = 64 << 20
_COPY = "Copy the file again from where it was written, or use an older backup"


class BackupSummary(Model, frozen=True, kw_only=True):
    """A short description of a backup."""

    cluster_id: str
    made_at: str  # time in the form of RFC 3339
    release: str  # release of the manager that made the backup
    node_id: str  # node id of the manager that made the backup
    hostname: str
    index: int  # index of the last Raft log entry in the backup
    term: int
    is_current: bool  # False: no leader answered, so newer log entries may be missing
    objects: dict[str, int]  # number of objects of each kind, such as "service": 2


class _Header(msgspec.Struct, frozen=True, array_like=True):
    key_id: str
    salt: bytes

    def sealer(self, key: DataKey) -> FileCipher:
        return FileCipher.for_file(key, self.salt, "shoal backup")


class _End(msgspec.Struct, frozen=True, array_like=True):
    pieces: int
    state_bytes: int


class BackupTooNew(ShoalError):
    """The backup was written by a later release, in a format that this release does not know."""

    http_status = 400


def encode_backup(key: DataKey, summary: BackupSummary, state: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a backup file. The pieces of `state` can have any size.

    No more than a few pieces are in memory at a time.
    """
    header = _Header(key.id, new_salt())
    sealer, encoded = header.sealer(key), msgspec.msgpack.encode(header)
    start = _START + _HEAD.pack(len(encoded), zlib.crc32(encoded)) + encoded
    written = len(start)
    yield start
    import zstandard  # imported only when needed, because it takes 1 MB of memory

    compressor = zstandard.ZstdCompressor(level=1)
    state_bytes = count = 0
    for piece in _pieces(msgspec.msgpack.encode(summary), state):
        sealed = sealer.seal(compressor.compress(piece), _place(start, count))
        yield _LENGTH.pack(len(sealed)) + sealed
        written += _LENGTH.size + len(sealed)
        state_bytes += len(piece) if count else 0
        count += 1
    end = sealer.seal(msgspec.msgpack.encode(_End(count, state_bytes)), _place(start, -1))
    written += 2 * _LENGTH.size + len(end)
    yield _LENGTH.pack(0) + _LENGTH.pack(len(end)) + end + _TOTAL.pack(written) + _LAST


def _pieces(summary: bytes, state: Iterable[bytes]) -> Iterator[bytes]:
    yield summary
    waiting = bytearray()
    for piece in state:
        waiting += piece
        while len(waiting) >= PIECE_BYTES:
            yield bytes(memoryview(waiting)[:PIECE_BYTES])
            del waiting[:PIECE_BYTES]
    if waiting:
        yield bytes(waiting)


def _place(start: bytes, number: int) -> bytes:
    """Return a piece's context for encryption: the file's start, and the piece's number."""
    return b"%d %s" % (number, start)


class BackupReader:
    """Reads a backup from a file or a pipe. `summary` is set before the state is read."""

    def __init__(self, file: BinaryIO, name: str, key: DataKey) -> None:
        """Open a backup. Error messages call it `name`.

        Checks the start of the file and, except for a pipe, its end. Raises Invalid, BackupTooNew,
        and Unauthorized for a wrong key.
        """
        import zstandard

        self._file = file
        self._name = name
        self._position = 0
        self._count = 0  # number of pieces read so far
        self._decompressor = zstandard.ZstdDecompressor()
        self._broken = zstandard.ZstdError
        header = self._read_start()
        if header.key_id != key.id:
            raise Unauthorized(
                f"{name} is sealed with backup key {header.key_id}, and the key that was given is "
                f"{key.id}. Give the key that the cluster had when the backup was made"
            )
        self._sealer = header.sealer(key)
        if file.seekable():
            self._check_last_line()
        first = self._next()
        if first is None:
            raise self._damaged("it has no summary")
        self.summary = self._decode(first, BackupSummary)

    def read_state(self) -> Iterator[bytes]:
        """Yield the state, piece by piece. Raises Invalid if anything in the file was changed."""
        size = 0
        while (piece := self._next()) is not None:
            size += len(piece)
            yield piece
        end = self._decode(self._end(), _End)
        if end != _End(self._count, size):
            raise self._damaged("its end is that of another backup")
        total = self._read(_TOTAL.size)
        if total != _TOTAL.pack(self._position - _TOTAL.size) or self._read(len(_LAST)) != _LAST:
            raise self._damaged("its last line is not what was written")
        if self._file.read(1):
            raise self._damaged("something follows its end")

    def verify(self) -> int:
        """Read the whole file, and return the size of the state in bytes.

        Raises the same errors as `state`.
        """
        return sum(map(len, self.read_state()))

    def _read_start(self) -> _Header:
        first = self._file.readline(_LINE_MAX)
        if not first:
            raise Invalid(f"{self._name} is empty: no backup was written to it")
        number = first.removeprefix(_WORD).strip()
        if not first.startswith(_WORD) or not number.isdigit():
            if _START.startswith(first):
                raise self._cut()
            begins = first[:20].decode(errors="replace")
            raise Invalid(f"{self._name} is not a backup of Shoal: it begins with {begins!r}")
        second = self._file.readline(_LINE_MAX)
        if int(number) > _FORMAT:
            release = second.removeprefix(b"release ").strip().decode(errors="replace")
            raise BackupTooNew(
                f"{self._name} was written by a later release of Shoal, and is not damaged: "
                f"install release {release or 'of the cluster'} or later to read it"
            )
        self._position = len(first) + len(second)
        self._start = first + second
        if not second.endswith(b"\n"):
            raise self._cut()
        head = self._read(_HEAD.size)
        length, crc = _HEAD.unpack(head)
        encoded = self._read(min(length, _HEADER_MAX))
        if zlib.crc32(encoded) != crc:
            raise self._damaged("its header is not what was written")
        self._start += head + encoded
        return self._decode(encoded, _Header)

    def _check_last_line(self) -> None:
        """Raise Invalid if the file's end is missing or its length is wrong.

        The reading position stays the same.
        """
        here = self._file.tell()
        size = self._file.seek(0, os.SEEK_END)
        self._file.seek(max(size - _TRAILER_BYTES, 0))
        trailer = self._file.read(_TRAILER_BYTES)
        self._file.seek(here)
        if not trailer.endswith(_LAST):
            raise self._cut(size)
        [length] = _TOTAL.unpack_from(trailer)
        if length + _TRAILER_BYTES != size:
            raise self._damaged(f"it has {size} bytes, and {length + _TRAILER_BYTES} were written")

    def _next(self) -> bytes | None:
        """Return the next piece; None at the end."""
        place = self._position
        [length] = _LENGTH.unpack(self._read(_LENGTH.size))
        if not length:
            return None
        piece = self._open(length, self._count, place)
        self._count += 1
        try:
            return self._decompressor.decompress(piece)
        except self._broken as error:
            raise self._damaged(f"piece {self._count - 1} cannot be read: {error}") from error

    def _end(self) -> bytes:
        place = self._position
        [length] = _LENGTH.unpack(self._read(_LENGTH.size))
        return self._open(length, -1, place)

    def _open(self, length: int, number: int, place: int) -> bytes:
        changed = f"the bytes from {place} on are not what was written"
        if length > _SEALED_MAX:
            raise self._damaged(changed)
        try:
            return self._sealer.open(self._read(length), _place(self._start, number))
        except DecryptionFailed as error:
            raise self._damaged(changed) from error

    def _read(self, length: int) -> bytes:
        data = self._file.read(length)
        self._position += len(data)
        if len(data) < length:
            raise self._cut()
        return data

    def _decode(self, data: bytes, kind: type[T]) -> T:
        try:
            return msgspec.msgpack.decode(data, type=kind)
        except msgspec.MsgspecError as error:
            raise self._damaged(f"it cannot be understood: {error}") from error

    def _cut(self, size: int | None = None) -> Invalid:
        there = self._position if size is None else size
        return Invalid(
            f"{self._name} is not complete: it ends after {there} bytes, before the end of the "
            f"backup. Nothing was changed. {_COPY}"
        )

    def _damaged(self, what: str) -> Invalid:
        return Invalid(f"{self._name} is damaged: {what}. Nothing was changed. {_COPY}")
