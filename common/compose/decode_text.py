"""Reads text files in the encodings that editors use. Finds curly quotes and similar characters."""

import codecs
from collections.abc import Callable
from pathlib import Path

from common.errors import Invalid

ReadFile = Callable[[Path], bytes]  # reads a file; raises OSError

FILE_BYTES_MAX = 4 << 20
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Characters that come with text copied from web pages and word processors.
_LOOKALIKES = {
    "\t": "a tab",
    "\u00a0": "a no-break space",
    "\u2007": "a figure space",
    "\u200b": "an invisible space",
    "\u202f": "a narrow no-break space",
    "\u3000": "a wide space",
    "\ufeff": "an invisible byte order mark",
    "\uff1a": "a wide colon",
    "\u2013": "a long dash in place of -",
    "\u2018": "a curly quote",
    "\u2019": "a curly quote",
    "\u201c": "a curly quote",
    "\u201d": "a curly quote",
}


def read_text(read_file: ReadFile, path: Path, name: str) -> str:
    """Return the text of a file. Error messages call the file `name`.

    Raises Invalid if the file cannot be read, is too large or is not text.
    """
    try:
        data = read_file(path)
    except OSError as error:
        raise Invalid(f"{name}: {error.strerror or error}") from error
    return decode_file(data, name)


def decode_file(data: bytes, file: str) -> str:
    """Return the text of `data` with line ends as \\n. Raises Invalid."""
    if len(data) > FILE_BYTES_MAX:
        limit = FILE_BYTES_MAX >> 20
        raise Invalid(f"{file}: is too large; a file may have {limit} MiB")
    mark, encoding = next((pair for pair in _MARKS if data.startswith(pair[0])), (b"", "utf-8"))
    data = data[len(mark) :]
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        why = f"byte 0x{data[error.start]:02x} is not UTF-8 text; save the file as UTF-8"
        raise Invalid(f"{file}:{line}: {why}") from error
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise Invalid(f"{file}:{line}: has zero bytes; save the file as UTF-8 text")
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")


def lookalike_hint(text: str, line: int) -> str:
    """Return a hint about a probable copying error on line `line` of `text`, or the line before.

    Such an error is one of the `_LOOKALIKES`, or the mark ``` around code on web pages. Without an
    error, return "".
    """
    lines = text.split("\n")
    for number in (line, line - 1):
        if 0 < number <= len(lines):
            if lines[number - 1].startswith("```"):
                return f"remove line {number}, which belongs to the web page that this comes from"
            name, place = find_lookalike_char(lines[number - 1])
            if name:
                return f"{name} is on line {number}, column {place}"
    return ""


def find_lookalike_char(text: str) -> tuple[str, int]:
    """Return the description and position of the first of the `_LOOKALIKES` in `text`.

    Positions count from 1. Returns ("", 0) if there is no such character.
    """
    for place, letter in enumerate(text, 1):
        if letter in _LOOKALIKES:
            return _LOOKALIKES[letter], place
    return "", 0
