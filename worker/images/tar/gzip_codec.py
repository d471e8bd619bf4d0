"""Packs and unpacks gzip with Intel's ISA-L if available.

ISA-L takes half the time of zlib for unpacking, and an eighth for packing.
"""

import importlib
import zlib
from collections.abc import Iterator
from typing import Any, Protocol

from common.errors import Invalid

_CHUNK = 256 * 1024
_GZIP = zlib.MAX_WBITS | 16
_LEVEL = 3  # the best compression that ISA-L offers


class ByteReader(Protocol):
    def read(self, size: int, /) -> bytes: ...


def compressor() -> Any:
    """Return a compressor for gzip, like `zlib.compressobj`. Its output has no time and no name."""
    return _engine().compressobj(_LEVEL, wbits=_GZIP)


def gunzip(source: ByteReader) -> Iterator[bytes]:
    """Yield the contents of a gzip file, in pieces of at most 256 KiB. Raises Invalid."""
    engine = _engine()
    data = source.read(_CHUNK)
    while data:
        member = engine.decompressobj(wbits=_GZIP)
        while not member.eof:
            if not data:
                raise Invalid("the archive is damaged: its gzip data end too early")
            try:
                chunk = member.decompress(data, _CHUNK)
            except engine.error as error:
                raise Invalid(f"the archive is damaged: {error}") from error
            if chunk:
                yield chunk
            if not member.eof:
                data = member.unconsumed_tail or source.read(_CHUNK)
        data = member.unused_data or source.read(_CHUNK)
        if not data.strip(b"\0"):  # gzip(1) accepts NUL bytes at the end, too
            return


def _engine() -> Any:
    try:
        return importlib.import_module("isal.isal_zlib")
    except ImportError:  # ISA-L is only available for x86-64 and ARM64
        return zlib
