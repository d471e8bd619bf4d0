"""PEM files with a checksum in their last line.

Other readers of PEM ignore that line. Files from releases before 0.2.0 have no checksum.
"""

import zlib

from common.disk.state_files import CorruptFile

_WORD = b"crc32: "
_LINE_BYTES = len(_WORD) + 8 + 1


def encode(pem: bytes) -> bytes:
    """Return `pem` with its checksum as the last line."""
    return pem + _line(pem)


def decode(data: bytes) -> bytes:
    """Return the PEM text of `data` without the checksum.

    Files without a checksum are accepted, too. Raises CorruptFile if the checksum is wrong, or if
    the file is visibly incomplete.
    """
    pem, line = data[:-_LINE_BYTES], data[-_LINE_BYTES:]
    if line.startswith(_WORD):
        if line != _line(pem):
            raise CorruptFile("its checksum is wrong: the disk changed it, or somebody did")
        return pem
    blocks, rest = data.count(b"-----BEGIN "), data.rpartition(b"\n")[2]
    is_cut = rest.startswith(_WORD) or (rest and _WORD.startswith(rest))
    if is_cut or not blocks or blocks != data.count(b"-----END "):
        raise CorruptFile("a part of it is missing" if data else "it is empty")
    return data


def _line(pem: bytes) -> bytes:
    return _WORD + b"%08x\n" % zlib.crc32(pem)
