"""Reads tar archives with wrong headers, and small archives with much content."""

import bz2
import gzip
import io
import lzma
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from common.errors import Invalid
from worker.images.store.archive_formats import ImageArchive, decompress_archive
from worker.images.store.manifest import parse_platform
from worker.images.tar.tar_reader import decompress_stream, iter_members, open_tar

BLOCK = tarfile.BLOCKSIZE
END = bytes(2 * BLOCK)


def header(name: str, size: int, kind: bytes = tarfile.REGTYPE) -> bytes:
    """Return a tar header with any size in it."""
    info = tarfile.TarInfo(name)
    info.type = kind
    data = bytearray(info.tobuf(tarfile.GNU_FORMAT))
    data[124:136] = (size % 256**12).to_bytes(12, "big") if size < 0 else b"%011o\0" % size
    data[148:156] = b" " * 8
    data[148:156] = b"%06o\0 " % sum(data)
    return bytes(data)


def sparse_file(count: int) -> bytes:
    """Return a sparse file that begins with a list of this many parts (GNU's format 1.0)."""
    info = tarfile.TarInfo("holes")
    info.pax_headers = {"GNU.sparse.major": "1", "GNU.sparse.minor": "0"}
    info.size = 4 * 1024 * 1024
    return info.tobuf(tarfile.PAX_FORMAT) + b"%d\n" % count + (b"0" * 511 + b"\n") * 8192


def pax(text: bytes, size: int = 0) -> bytes:
    """Return a tar member with the extended header `text`."""
    blocks = text + bytes(-len(text) % BLOCK)
    return header("x", len(text), tarfile.XHDTYPE) + blocks + header("f", size)


def record(key: bytes, value: bytes) -> bytes:
    rest = b" " + key + b"=" + value + b"\n"
    length = len(rest) + len(str(len(rest) + len(str(len(rest)))))
    return b"%d" % length + rest


BACKWARDS = b",".join(b"%d,1" % at for at in range(90_000, 0, -1))


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(pax(b"2 " * 500_000 + b"="), id="records without keys"),
        pytest.param(
            pax(record(b"GNU.sparse.map", BACKWARDS), 90_000), id="sparse map in reverse order"
        ),
        pytest.param(pax(b"9999999 a=b\n"), id="record longer than its header"),
        pytest.param(pax(b"5 a=b\n"), id="record without a line end"),
        pytest.param(pax(b"0 a=b\n"), id="record of length 0"),
        pytest.param(header("f", -BLOCK), id="file with a negative size"),
        pytest.param(header("f", -2 * BLOCK, tarfile.XHDTYPE), id="header with a negative size"),
        pytest.param(header("f", 5_000_000_000, tarfile.XHDTYPE), id="header of 5 GB"),
        pytest.param(header("f", 5_000_000_000, tarfile.GNUTYPE_LONGNAME), id="name of 5 GB"),
        pytest.param(
            (header("f", 1, tarfile.GNUTYPE_LONGNAME) + b"a".ljust(BLOCK, b"\0")) * 2000,
            id="nested long names",
        ),
        pytest.param(sparse_file(10**9), id="sparse file with a billion parts"),
    ],
)
def test_tar_archives_with_wrong_headers_are_refused(tmp_path: Path, data: bytes) -> None:
    refused = pytest.raises((Invalid, tarfile.ReadError))
    with refused, open_tar(io.BytesIO(data + END)) as tar:
        list(tar)
    (tmp_path / "a").write_bytes(data + END)
    with pytest.raises(Invalid):
        ImageArchive(tmp_path / "a", parse_platform()).images()


def test_a_tar_header_of_one_megabyte_can_be_read() -> None:
    """Python's own reader takes quadratic time for long headers."""
    data = pax(record(b"comment", b"1" * 1_000_000)) + END
    with open_tar(io.BytesIO(data)) as tar:
        assert [len(member.pax_headers["comment"]) for member in tar] == [1_000_000]


@pytest.mark.parametrize(
    "text",
    [
        record(b"GNU.sparse.map", b"1,2,5,1") + record(b"GNU.sparse.size", b"8"),
        record(b"GNU.sparse.size", b"8")
        + b"".join(
            record(b"GNU.sparse.offset", offset) + record(b"GNU.sparse.numbytes", size)
            for offset, size in ((b"1", b"2"), (b"5", b"1"))
        ),
    ],
    ids=["0.1", "0.0"],
)
def test_sparse_files_in_pax_format_can_be_read(text: bytes) -> None:
    data = pax(text + record(b"path", "größe".encode()), 3) + b"abc".ljust(BLOCK, b"\0") + END
    with open_tar(io.BytesIO(data)) as tar:
        member = tar.next()
        assert member is not None
        assert member.name == "größe"
        source = tar.extractfile(member)
        assert source is not None
        assert source.read() == b"\0ab\0\0c\0\0"
        assert tar.next() is None


def test_sparse_files_in_gnu_tars_old_format_can_be_read() -> None:
    """GNU tar writes this format by default, with unused places in its list."""
    data = bytearray(header("f", 3, tarfile.GNUTYPE_SPARSE))
    for place, number in ((386, 1), (398, 2), (410, 5), (422, 1), (434, 8), (446, 0), (483, 8)):
        data[place : place + 12] = b"%011o\0" % number
    data[148:156] = b" " * 8
    data[148:156] = b"%06o\0 " % sum(data)
    with open_tar(io.BytesIO(bytes(data) + b"abc".ljust(BLOCK, b"\0") + END)) as tar:
        member = tar.next()
        assert member is not None
        source = tar.extractfile(member)
        assert source is not None
        assert source.read() == b"\0ab\0\0c\0\0"


def test_sparse_files_behind_a_link_in_an_image_archive_are_refused(tmp_path: Path) -> None:
    """Holes can have any size, and would be written to the disk as zeros."""
    text = record(b"GNU.sparse.map", b"0,1") + record(b"GNU.sparse.size", b"9")
    link = tarfile.TarInfo("layer.tar")
    link.type, link.linkname = tarfile.SYMTYPE, "f"
    (tmp_path / "a").write_bytes(pax(text, 1) + b"a".ljust(BLOCK, b"\0") + link.tobuf() + END)
    with pytest.raises(Invalid, match="sparse file"):
        ImageArchive(tmp_path / "a", parse_platform()).extract("layer.tar", tmp_path / "out")


def test_global_headers_of_tar_archives_are_ignored() -> None:
    """Archives of `git archive` begin with such a header. It must not fill the memory."""
    out = io.BytesIO()
    with tarfile.open(
        fileobj=out, mode="w", format=tarfile.PAX_FORMAT, pax_headers={"comment": "1234"}
    ) as tar:
        tar.addfile(tarfile.TarInfo("f"))
    with open_tar(io.BytesIO(out.getvalue())) as tar:
        assert [member.name for member in tar] == ["f"]
        assert tar.pax_headers == {}


@pytest.mark.parametrize("checksum", [False, True])
@pytest.mark.parametrize("content", [b"", bytes(range(256)), b"abc" * 100_000], ids=len)
def test_an_incomplete_zstd_file_is_refused(content: bytes, checksum: bool) -> None:
    packed = zstandard.ZstdCompressor(write_checksum=checksum).compress(content)
    assert b"".join(decompress_stream(io.BytesIO(packed * 2))) == content * 2
    for size in range(4, len(packed)):
        with pytest.raises(Invalid, match="damaged"):
            list(decompress_stream(io.BytesIO(packed[:size])))


def test_a_zstd_file_can_begin_with_a_frame_without_content() -> None:
    """Programs that create layers for lazy pulls write such frames (RFC 8878, section 3.1.2)."""
    skipped = b"\x5e\x2a\x4d\x18" + (5).to_bytes(4, "little") + b"hello"
    packed = skipped + zstandard.ZstdCompressor().compress(b"content")
    assert b"".join(decompress_stream(io.BytesIO(packed))) == b"content"


@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, lzma.compress,
                                  zstandard.ZstdCompressor().compress])  # fmt: skip
def test_compressed_files_are_decompressed_in_small_pieces(
    tmp_path: Path, pack: Callable[[bytes], bytes]
) -> None:
    zeros = bytes(8 * 1024 * 1024)
    packed = pack(zeros)
    pieces = [len(piece) for piece in decompress_stream(io.BytesIO(packed))]
    assert sum(pieces) == len(zeros)
    assert max(pieces) <= 256 * 1024
    (tmp_path / "packed").write_bytes(packed)
    assert decompress_archive(tmp_path / "packed", tmp_path / "plain").read_bytes() == zeros
    if packed != zeros:
        with pytest.raises(Invalid, match="damaged"):
            list(decompress_stream(io.BytesIO(packed[:-10])))


@pytest.mark.parametrize(
    "rest",
    [
        pytest.param(b"B" + header("b", 0)[1:] + header("c", 0) + END, id="damaged"),
        pytest.param(header("b", 0)[:200], id="incomplete"),
        pytest.param(
            tarfile.TarInfo("b" * 150).tobuf(tarfile.GNU_FORMAT)[:-200],
            id="incomplete after a long name",
        ),
    ],
)
def test_a_damaged_header_is_not_taken_for_the_end_of_an_archive(rest: bytes) -> None:
    tar = open_tar(io.BytesIO(header("a", 0) + rest))
    with tar, pytest.raises(Invalid, match="a header in the archive is damaged"):
        list(iter_members(tar))


@pytest.mark.parametrize("left", [3, 100, BLOCK])
def test_a_tar_archive_without_its_end_marker_is_accepted(left: int) -> None:
    """Docker's client sends such archives. But an incomplete file is an error."""
    whole = header("a", 0) + header("f", 3) + b"abc".ljust(BLOCK, b"\0")
    with open_tar(io.BytesIO(whole[: len(whole) - BLOCK + left])) as tar:
        assert [member.name for member in iter_members(tar)] == ["a", "f"]
    cut = open_tar(io.BytesIO(whole[: len(whole) - BLOCK + 2]))
    with cut, pytest.raises(tarfile.ReadError, match="unexpected end of data"):
        list(iter_members(cut))


def test_a_gzip_header_may_have_a_checksum() -> None:
    head = b"\x1f\x8b\x08\x02" + bytes(6)
    packed = head + zlib.crc32(head).to_bytes(4, "little")[:2] + gzip.compress(b"text")[10:]
    assert b"".join(decompress_stream(io.BytesIO(packed))) == b"text"
