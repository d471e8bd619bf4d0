"""Breaks long lines of a message between words. Does no I/O."""

import re
from collections.abc import Iterable

import click

# In a message, a command ends with its sentence, or is in backticks. It is not broken, so that it
# can be pasted into a shell. This guess decides only where lines end.
_PIECE = re.compile(r" *(?:(?<=: )shoal .*?(?:[;.](?= )|$)|`[^`]+`[^ ]*|[^ ]+)")
_WORD = re.compile(r" *[^ ]+")
_GLUE = "\0"  # stands for a space at which no line ends


def wrap_text(text: str, width: int, first: str = "", indent: str = "") -> list[str]:
    """Return `text` in lines of `width`. The first begins with `first`, the others with `indent`.

    A word or command that is longer than a line stays whole.
    """
    return _lines(_PIECE.findall(text), width, first, indent)


def wrap_parts(
    parts: Iterable[tuple[str, bool]], width: int, first: str = "", indent: str = ""
) -> list[str]:
    """Like `wrap_text`, for printable texts that each say whether they are a (bold) command."""
    text = "".join(
        click.style(part.replace(" ", _GLUE), bold=True) if is_command else part
        for part, is_command in parts
    )
    return [line.replace(_GLUE, " ") for line in _lines(_WORD.findall(text), width, first, indent)]


def _lines(pieces: list[str], width: int, first: str, indent: str) -> list[str]:
    lines: list[str] = []
    for piece in pieces:
        if lines and len(click.unstyle(lines[-1] + piece)) <= width:
            lines[-1] += piece
        else:
            lines.append((indent if lines else first) + piece.lstrip(" "))
    return lines
