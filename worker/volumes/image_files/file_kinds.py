"""Tells from its first bytes whether a file can be a part of a database. Does no I/O."""

import enum
import re

from worker.volumes.single_path_restore import SQLITE_HEADER

HEAD_BYTES = 1024

_CONTROL_CHARACTER = re.compile(rb"[\x00-\x06\x0e-\x19\x1c-\x1f]")  # as in file(1)
_SIGNATURES = (
    # Executables: ELF, Windows, Mach-O, Java and WebAssembly
    rb"\x7fELF|MZ[\x90\x78P]\x00|[\xce\xcf]\xfa\xed\xfe|\xca\xfe\xba\xbe|\x00asm",
    # Archives: zip, gzip, bzip2, xz, Zstandard, 7-Zip, RAR, ar and tar
    rb"PK\x03\x04|PK\x05\x06|\x1f\x8b\x08|BZh[1-9]|\xfd7zXZ|\x28\xb5\x2f\xfd|7z\xbc\xaf",
    rb"Rar!|!<arch>|.{257}ustar",
    # Pictures: PNG, JPEG, GIF, TIFF, BMP and icons
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a|II\*\x00|MM\x00\*|BM.{4}\x00{4}",
    rb"\x00\x00\x01\x00[\x01-\x20]\x00.{3}\x00[\x00\x01]\x00",
    # Pictures, sound and films in containers: WebP and WAV, AVIF and MP4, WebM, Ogg, FLAC and MP3
    rb"RIFF|.{4}ftyp|\x1a\x45\xdf\xa3|OggS|fLaC|ID3[\x02-\x04]",
    # Fonts. TrueType's number is too common, so the name of its first table has to follow.
    rb"wOF[F2]|OTTO|ttcf|\x00\x01\x00\x00\x00.{7}[A-Za-z][A-Za-z0-9/ ]{3}",
    # Texts in other forms: PDF, UTF-16, and the catalogs of gettext
    rb"%PDF-|\xff\xfe[\t-~]\x00|\xfe\xff\x00[\t-~]|\xde\x12\x04\x95",
)
_SIGNATURE = re.compile(b"|".join(_SIGNATURES), re.DOTALL)


class FileKind(enum.Enum):
    EMPTY = enum.auto()  # also what is missing, or no regular file
    TEXT = enum.auto()
    STANDALONE = enum.auto()  # a binary that needs no other file, such as a program or a picture
    SQLITE = enum.auto()
    UNKNOWN = enum.auto()  # any other binary


def kind_of(head: bytes) -> FileKind:
    """Return the kind of the file whose first `HEAD_BYTES` are `head`."""
    if not head:
        return FileKind.EMPTY
    if head.startswith(SQLITE_HEADER):
        return FileKind.SQLITE
    if not _CONTROL_CHARACTER.search(head):
        return FileKind.TEXT
    return FileKind.STANDALONE if _SIGNATURE.match(head) else FileKind.UNKNOWN
