"""Reads files that are used as a whole, and refuses large ones before they fill the memory."""

import errno
import os
from typing import IO

LARGEST = 4 * 1024 * 1024  # no request to a daemon, and no Dockerfile, can be larger


def read_all(source: IO[bytes]) -> bytes:
    """Return the rest of `source`, which may be a pipe without an end. Raises OSError."""
    data = source.read(LARGEST + 1)
    if len(data) > LARGEST:
        raise OSError(errno.EFBIG, f"it is too large, with more than {LARGEST >> 20} MiB")
    return data


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    """Raises OSError."""
    with open(path, "rb") as file:
        return read_all(file)


def read_text(path: str, encoding: str = "utf-8", errors: str = "strict") -> str:
    """Return a file's text with line ends as \\n. Raises OSError, UnicodeDecodeError."""
    return read_bytes(path).decode(encoding, errors).replace("\r\n", "\n").replace("\r", "\n")
