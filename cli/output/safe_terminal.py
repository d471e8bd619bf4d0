"""Keeps control characters in labels, names and errors away from the terminal, which obeys them.

`protect` filters all text that commands print. The command's own colours and cursor movements, and
the output of containers, go past the filter with `draw`. Pipes and files are not filtered.
"""

import re
import sys
from typing import Any, TextIO

import click

# All C0 and C1 controls but tab and line end, and the marks that reverse the direction of text
_OBEYED = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")
_BREAKS = re.compile(r"[\t\n\r\u2028\u2029\ud800-\udfff]")  # lone surrogates cannot be encoded


class _Filtered:
    """A text stream that writes spaces in place of control characters."""

    def __init__(self, stream: TextIO) -> None:
        self.unfiltered = stream

    def write(self, text: str) -> int:
        return self.unfiltered.write(_OBEYED.sub(" ", text))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unfiltered, name)


def protect() -> None:
    """Filter standard output and standard error from now on, if they are terminals."""
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)).isatty():
            setattr(sys, name, _Filtered(stream))


def draw(text: str, *, nl: bool = True, err: bool = False, color: bool | None = None) -> None:
    """Print `text` with its escape sequences. Users' text in it must have passed `printable`."""
    stream = sys.stderr if err else sys.stdout
    click.echo(text, stream.unfiltered if isinstance(stream, _Filtered) else None, nl, err, color)


def printable(text: str) -> str:
    """Return `text` for one line of output: with spaces in place of control characters."""
    return text if text.isprintable() else _OBEYED.sub(" ", _BREAKS.sub(" ", text))
