"""Breaks long lines of a message between words. Does no I/O."""

import re

# A command ends with its sentence, or is in backticks. It is not broken, so that it can be pasted
# into a shell.
_PIECE = re.compile(r" *(?:(?<=: )shoal .*?(?:[;.](?= )|$)|`[^`]+`[^ ]*|[^ ]+)")


def wrapped(text: str, width: int, first: str = "", indent: str = "") -> list[str]:
    """Return `text` in lines of `width`. The first begins with `first`, the others with `indent`.

    A word or command that is longer than a line stays whole.
    """
    lines: list[str] = []
    for piece in _PIECE.findall(text):
        if lines and len(lines[-1]) + len(piece) <= width:
            lines[-1] += piece
        else:
            lines.append((indent if lines else first) + piece.lstrip(" "))
    return lines
