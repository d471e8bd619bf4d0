"""Writes a tar with the same bytes as tarfile, but several times faster for small files."""

import struct
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from typing import IO

from worker.images.tar.gzip_codec import ByteReader

_CHUNK = 256 * 1024
_HEADER = struct.Struct("100s48s8sc100x8s247x")  # name, numbers, checksum, type, magic
_SIMPLE = (tarfile.REGTYPE, tarfile.DIRTYPE)
_FIXED_SUM = sum(b" " * 8 + tarfile.POSIX_MAGIC)


class FastTarWriter:
    """Writes members to `out`. Unlike tarfile, it does not remember them."""

    def __init__(self, out: IO[bytes]) -> None:
        self._out = out
        self._waiting = bytearray()
        self.size = 0  # of the tar so far, in bytes

    def addfile(self, member: tarfile.TarInfo, content: ByteReader | None = None) -> None:
        """Raises OSError, also if `content` is too short."""
        self.add_chunks(member, () if content is None else _read(content, member.size))

    def add_chunks(self, member: tarfile.TarInfo, chunks: Iterable[bytes]) -> None:
        """Add a member whose content is exactly `chunks`. Raises OSError."""
        self._write(encode_header(member))
        for chunk in chunks:
            self._write(chunk)
        self._write(bytes(-self.size % tarfile.BLOCKSIZE))

    def close(self) -> None:
        """Write the end of the tar."""
        self._write(bytes(2 * tarfile.BLOCKSIZE))
        self._out.write(self._waiting + bytes(-self.size % tarfile.RECORDSIZE))

    def _write(self, data: bytes) -> None:
        self.size += len(data)
        self._waiting += data
        if len(self._waiting) >= _CHUNK:
            self._out.write(self._waiting)
            self._waiting = bytearray()


def _read(content: ByteReader, size: int) -> Iterator[bytes]:
    while size:
        if not (data := content.read(min(size, _CHUNK))):
            raise OSError("unexpected end of data")
        size -= len(data)
        yield data


def encode_header(member: tarfile.TarInfo) -> bytes:
    name = member.name
    if member.type == tarfile.DIRTYPE and not name.endswith("/"):
        name += "/"
    if member.type in _SIMPLE and isinstance(member.mtime, int) and name.isascii():
        values = member.mode & 0o7777, member.uid, member.gid, member.size, member.mtime
        numbers, encoded = b"%07o\0%07o\0%07o\0%011o\0%011o\0" % values, name.encode()
        has_more = member.pax_headers or member.linkname or member.uname or member.gname
        if len(numbers) == 48 and min(values) >= 0 and len(name) <= 100 and not has_more:
            checksum = b"%06o\0 " % (_sum(encoded + numbers + member.type) + _FIXED_SUM)
            return _HEADER.pack(encoded, numbers, checksum, member.type, tarfile.POSIX_MAGIC)
    return member.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


def _sum(data: bytes) -> int:
    """Return the sum of up to 256 bytes. Adler-32 has it in its lower half, plus 1."""
    return (zlib.adler32(data) & 0xFFFF) - 1
