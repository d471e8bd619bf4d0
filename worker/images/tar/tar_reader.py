"""Reads untrusted tars: decompresses them in small pieces, and checks their headers.

Python's tarfile trusts the sizes in headers, keeps all headers, and decompresses each piece
completely. So a file of a few kilobytes could fill the memory. The header parser of tarfile also
takes quadratic time for long headers, and blocks other threads meanwhile.
"""

import itertools
import re
import tarfile
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any, Protocol

from common.errors import Invalid
from worker.images.tar.gzip_codec import gunzip

_CHUNK = 256 * 1024
_HEADERS_MAX = 1024 * 1024  # largest total size of the headers of one member, in bytes
_DIGITS_MAX = 8  # maximum bytes of a pax record's length field, with the space after it
_NEWLINE = 0x0A
_ZSTD_WINDOW = 128 * 1024 * 1024  # maximum memory for the window of a zstd frame
# Repeated, so that zstd compresses it. Stored verbatim, it could complete a truncated raw block.
_ZSTD_END = b"end of the zstd file" * 8
_XZ_MEMORY = 128 * 1024 * 1024
_MAGIC = {
    b"\x1f\x8b": "gzip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"BZh": "bzip2",
    b"\xfd7zXZ\0": "xz",
}
# Magic number of zstd frames without content: the first half-byte, and bytes 2 to 4. A file can
# begin with such a frame (RFC 8878, 3.1.2).
_SKIPPABLE = 0x5, b"\x2a\x4d\x18"
MAGIC_SIZE = 6  # number of bytes needed to recognize a compression
_MAX_MEMBERS = 5_000_000
_MIN_LIMIT = 2 * 1024**3  # every archive may unpack to at least this many bytes
_RATIO = 100  # a large archive may unpack to at most this many times its size
# A regular file without names of owners, as Go and Python write it: name, numbers and checksum
_SIMPLE = re.compile(
    rb"(.{100})([0-7]{7})\0([0-7]{7})\0([0-7]{7})\0([0-7]{11})\0([0-7]{11})\0([0-7]{6})\0 0"
    rb"\0{100}ustar\x0000\0{64}[0\0]{16}\0{167}",
    re.DOTALL,
)
_SIMPLE_SUM = sum(b" " * 8 + tarfile.REGTYPE + tarfile.POSIX_MAGIC)
_BAD_HEADER: tuple[type[tarfile.TarError], ...] = (
    tarfile.InvalidHeaderError,  # type: ignore[attr-defined]
    tarfile.TruncatedHeaderError,  # type: ignore[attr-defined]
    # Raised for a corrupt header that follows the header of a long file name.
    tarfile.SubsequentHeaderError,  # type: ignore[attr-defined]
)


class ChunkReader:
    """Presents chunks of bytes as a file that can only be read forwards."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = b""
        self._at = 0  # position in the buffer
        self._position = 0

    def peek(self, size: int) -> bytes:
        while len(self._buffer) - self._at < size and (chunk := next(self._chunks, b"")):
            self._buffer, self._at = self._buffer[self._at :] + chunk, 0
        return self._buffer[self._at : self._at + size]

    def read(self, size: int) -> bytes:
        data = self.peek(size)
        self._at += len(data)
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        if position < self._position:
            raise tarfile.StreamError("seeking backwards is not allowed")
        while position > self._position and self.read(min(position - self._position, _CHUNK)):
            pass


class SafeTarInfo(tarfile.TarInfo):
    """A member of a tar, with limits for its headers and a check of its size."""

    @classmethod
    def fromtarfile(cls, tarfile: Any) -> "SafeTarInfo":  # parameter name as in tarfile
        file = tarfile.fileobj
        if isinstance(file, _Headers):
            return super().fromtarfile(tarfile)
        tarfile.fileobj = _Headers(file)
        try:
            member: Any = super().fromtarfile(tarfile)
        except RecursionError:
            # tarfile calls itself once for each header, so too many headers cause this error.
            raise Invalid("a member of the archive has hundreds of headers") from None
        except (IndexError, ValueError, OverflowError) as error:
            # tarfile does not check the maps of sparse files, and numbers in pax headers.
            raise Invalid(f"a header in the archive is damaged: {error!s:.80}") from None
        except _BAD_HEADER as error:
            if tarfile.offset == 0:
                raise
            # tarfile would treat this as the end of the archive.
            raise Invalid(f"a header in the archive is damaged: {error}") from None
        finally:
            tarfile.fileobj = file
        if member.size < 0:
            raise Invalid(f"a member of the archive has a size of {member.size}")
        _check_pieces(member.sparse or ())
        return member  # type: ignore[no-any-return]

    def _proc_pax(self, tar: Any) -> Any:
        """Read a pax header, and return the next member with the header's values."""
        data = tar.fileobj.read(self._block(self.size))[: self.size]  # type: ignore[attr-defined]
        if self.type == tarfile.XGLTYPE:
            # Ignore global pax headers, as Docker does. tarfile would collect them without limit.
            return self.fromtarfile(tar)
        records = list(_records(data))
        headers = dict(records)
        member: Any = self.fromtarfile(tar)
        # a sparse file has one of three formats, with different keys
        if "GNU.sparse.map" in headers:
            member._proc_gnusparse_01(member, headers)
        elif "GNU.sparse.size" in headers:
            offsets, sizes = (
                [int(value) for key, value in records if key == f"GNU.sparse.{field}"]
                for field in ("offset", "numbytes")
            )
            member.sparse = list(zip(offsets, sizes, strict=False))
        elif (headers.get("GNU.sparse.major"), headers.get("GNU.sparse.minor")) == ("1", "0"):
            member._proc_gnusparse_10(member, headers, tar)
        member._apply_pax_info(headers, tar.encoding, tar.errors)
        member.offset = self.offset
        if "size" in headers:
            filled = member.isreg() or member.type not in tarfile.SUPPORTED_TYPES
            tar.offset = member.offset_data + (member._block(member.size) if filled else 0)
        return member


def _records(data: bytes) -> Iterator[tuple[str, str]]:
    """Yield the records of a pax header, which are lines of `LENGTH KEY=VALUE`. Raises Invalid."""
    at = 0
    while at < len(data) and data[at]:
        length, space, _ = data[at : at + _DIGITS_MAX].partition(b" ")
        end = at + int(length) if length.isdigit() else 0
        whole = at < end <= len(data) and data[end - 1] == _NEWLINE
        key, equals, value = data[at + len(length) + 1 : end - 1].partition(b"=")
        if not (whole and space and key and equals):
            raise Invalid("a header in the archive is damaged")
        yield key.decode("utf-8", "surrogateescape"), value.decode("utf-8", "surrogateescape")
        at = end


def _check_pieces(pieces: Iterable[tuple[int, int]]) -> None:
    """Check that the pieces of a sparse file are in order. Raises Invalid.

    Otherwise, tarfile would search through all pieces again and again.
    """
    end = 0
    for offset, size in pieces:
        if offset == size == 0:  # unused entries of the old sparse format
            continue
        if offset < end or size < 0:
            raise Invalid("a sparse file in the archive has invalid pieces")
        end = offset + size


class _Headers:
    """Reads the headers of one member from the archive file, and limits their total size."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self._left = _HEADERS_MAX
        self.tell: Callable[[], int] = file.tell

    def read(self, size: int) -> bytes:
        self._left -= size
        if size < 0 or self._left < 0:
            raise Invalid(
                f"a member of the archive has headers of more than {_HEADERS_MAX} bytes"
                if size >= 0
                else f"a header in the archive has a size of {size}"
            )
        data: bytes = self._file.read(size)
        return data


def max_unpacked_bytes(size: int) -> int:
    """Return how many bytes an archive of `size` bytes may unpack to."""
    return max(_MIN_LIMIT, size * _RATIO)


def open_tar(source: IO[bytes]) -> tarfile.TarFile:
    """Open an archive, which can be read only once.

    The archive can be uncompressed, or have any compression that Docker supports.

    Raises Invalid and tarfile's errors, now or while the archive is read.
    """
    return open_uncompressed_tar(ChunkReader(decompress_stream(source)))


def open_uncompressed_tar(pieces: ChunkReader) -> tarfile.TarFile:
    """Open an uncompressed archive, which can be read only once."""
    tar: tarfile.TarFile = tarfile.open(  # noqa: SIM115
        fileobj=pieces,  # type: ignore[call-overload]
        mode="r:",  # "r|" would copy its whole buffer for each read
        tarinfo=SafeTarInfo,
        encoding="utf-8",
        errors="surrogateescape",
    )
    return tar


def iter_members(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members of an archive.

    Use each member before requesting the next one. Raises Invalid if there are too many.
    """
    count, member = 0, tar.next()
    while member is not None:
        if count >= _MAX_MEMBERS:
            raise Invalid(f"the archive has more than {_MAX_MEMBERS} members")
        yield member
        # Empty tarfile's list of members, which would otherwise fill the memory.
        tar.members = []  # type: ignore[attr-defined]
        count, member = count + 1, _after(member, tar)


def _after(member: tarfile.TarInfo, tar: tarfile.TarFile) -> tarfile.TarInfo | None:
    """Return the next member, or None at the end.

    The end mark and the padding of the last block can be missing. The docker command sends such an
    archive for `docker build -f` with a Dockerfile outside the context.
    """
    try:
        return _next_simple(tar) or tar.next()
    except tarfile.ReadError:
        if tar.fileobj.tell() < member.offset_data + member.size:
            raise
        return None


def _next_simple(tar: Any) -> tarfile.TarInfo | None:
    """Return the next member if it is a file with a simple header, faster than tarfile."""
    reader = tar.fileobj
    if not isinstance(reader, ChunkReader) or not 0 <= (gap := tar.offset - reader.tell()) < 512:
        return None
    block = reader.peek(gap + tarfile.BLOCKSIZE)[gap:]
    if not (found := _SIMPLE.fullmatch(block)):
        return None
    name, mode, uid, gid, size, mtime, checksum = found.groups()
    if int(checksum, 8) != sum(block[:148]) + sum(block[329:345]) + _SIMPLE_SUM:
        return None
    member = tarfile.TarInfo(name.partition(b"\0")[0].decode(tar.encoding, tar.errors))
    member.mode, member.uid, member.gid = int(mode, 8), int(uid, 8), int(gid, 8)
    member.size, member.mtime = int(size, 8), int(mtime, 8)
    member.offset, member.offset_data = tar.offset, tar.offset + tarfile.BLOCKSIZE
    tar.offset = member.offset_data + member.size + -member.size % tarfile.BLOCKSIZE
    reader.read(gap + tarfile.BLOCKSIZE)
    return member


def read_member(tar: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[bytes]:
    """Yield the data of a regular file. Raises tarfile's errors."""
    source: Any = tar.fileobj
    if member.issparse() or source.tell() != member.offset_data:
        source = tar.extractfile(member)
    left = member.size
    while left:
        if not (data := source.read(min(left, _CHUNK))):
            raise tarfile.ReadError("unexpected end of data")
        left -= len(data)
        yield data


def detect_compression(head: bytes) -> str:
    """Return the compression of a file that begins with `head`, or "" if it has none."""
    if head[:1] and head[0] >> 4 == _SKIPPABLE[0] and head[1:4] == _SKIPPABLE[1]:
        return "zstd"
    return next((kind for magic, kind in _MAGIC.items() if head.startswith(magic)), "")


def decompress_stream(source: IO[bytes]) -> Iterator[bytes]:
    """Yield the decompressed contents of a file, in pieces of at most 256 KiB. Raises Invalid.

    The first bytes show how the file is compressed.
    """
    head = b""
    while len(head) < MAGIC_SIZE and (more := source.read(MAGIC_SIZE - len(head))):
        head += more
    whole = _PrefixedReader(head, source)
    match detect_compression(head):
        case "gzip":
            return gunzip(whole)
        case "zstd":
            return _unzstd(whole)
        case "bzip2":
            import bz2  # imported on first use, because bzip2 and xz are rare

            return _inflated(whole, bz2.BZ2Decompressor, OSError)
        case "xz":
            import lzma

            return _inflated(
                whole, lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ, _XZ_MEMORY), lzma.LZMAError
            )
    return iter(lambda: whole.read(_CHUNK), b"")


class _PrefixedReader:
    """A stream whose beginning `head` was already read. Returns `head` first, and then `rest`."""

    def __init__(self, head: bytes, rest: IO[bytes]) -> None:
        self._head = head
        self._rest = rest

    def read(self, size: int) -> bytes:
        if not self._head:
            return self._rest.read(size)
        data, self._head = self._head[:size], self._head[size:]
        # ISA-L refuses a gzip header with a checksum if it comes in two pieces.
        return data + self._rest.read(size - len(data)) if len(data) < size else data


def _unzstd(source: _PrefixedReader) -> Iterator[bytes]:
    import zstandard  # imported on first use, because it takes 2 MB of memory

    engine = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW)
    # zstandard does not report an incomplete frame. So one more frame is appended, whose content
    # comes out only if the frames before it are complete.
    frames = itertools.chain(
        iter(lambda: source.read(_CHUNK), b""), [zstandard.compress(_ZSTD_END)]
    )
    tail, size = b"", len(_ZSTD_END)
    with engine.stream_reader(
        ChunkReader(frames),  # type: ignore[arg-type]
        read_across_frames=True,
        closefd=False,
    ) as reader:
        try:
            while chunk := reader.read(_CHUNK):
                data = tail + chunk
                tail = data[-size:]
                if len(data) > size:
                    yield data[:-size]
        except zstandard.ZstdError as error:
            raise Invalid(f"the archive is damaged: {error}") from error
    if tail != _ZSTD_END:
        raise Invalid("the archive is damaged: its zstd data end too early")


class _Decompressor(Protocol):
    """The common methods of the decompressors in bz2 and lzma."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int = -1) -> bytes: ...


def _inflated(
    source: _PrefixedReader, begin: Callable[[], _Decompressor], damage: type[Exception]
) -> Iterator[bytes]:
    """Yield the contents of all streams in a compressed file.

    `damage` is the exception that the decompressor raises for corrupt data.
    """
    data = source.read(_CHUNK)
    while data.strip(b"\0"):  # the file may end with padding
        engine = begin()
        while not engine.eof:
            if engine.needs_input and not data and not (data := source.read(_CHUNK)):
                raise Invalid("the archive is damaged: its data end too early")
            try:
                chunk = engine.decompress(data, _CHUNK)
            except damage as error:
                raise Invalid(f"the archive is damaged: {error}") from error
            data = b""
            if chunk:
                yield chunk
        data = engine.unused_data or source.read(_CHUNK)
