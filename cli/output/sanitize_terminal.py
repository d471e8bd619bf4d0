"""Keeps control characters in labels, names and errors away from the terminal, which obeys them.

`install_output_filter` filters all text that commands print. The command's own colours and cursor
movements, and the output of containers, go past the filter with `print_unfiltered`. Pipes and files
are not filtered. As all messages pass here, the filter also breaks long errors, warnings and notes
between words.
"""

import contextlib
import os
import re
import sys
from typing import Any, TextIO

import click

from cli.output.word_wrap import wrap_text

# All C0 and C1 controls but tab and line end, and the marks that reverse the direction of text
_OBEYED = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")
_BREAKS = re.compile(r"[\t\n\r\u2028\u2029\ud800-\udfff]")  # lone surrogates cannot be encoded
_MESSAGE = re.compile(r"^(?:Error|Warning|WARNING|warning|Note): .*", re.MULTILINE | re.DOTALL)
_PROSE = re.compile(r"^\S.*", re.MULTILINE)  # indented lines are logs or commands


class _Filtered:
    """A text stream that writes spaces in place of control characters."""

    def __init__(self, stream: TextIO) -> None:
        self.unfiltered = stream

    def write(self, text: str) -> int:
        stream, text = self.unfiltered, _OBEYED.sub(" ", text)
        return stream.write(_MESSAGE.sub(lambda found: _fitted(found[0], stream), text))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unfiltered, name)


def install_output_filter() -> None:
    """Filter standard output and standard error from now on, if they are terminals."""
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)).isatty():
            setattr(sys, name, _Filtered(stream))


def print_unfiltered(
    text: str, *, nl: bool = True, err: bool = False, color: bool | None = None
) -> None:
    """Print `text` with its escape sequences.

    Users' text in it must have passed `replace_control_chars`.
    """
    stream = sys.stderr if err else sys.stdout
    click.echo(text, stream.unfiltered if isinstance(stream, _Filtered) else None, nl, err, color)


def print_wrapped(line: str) -> None:
    """Print one line of prose. On a terminal, it breaks between words."""
    click.echo(_fitted(replace_control_chars(line), sys.stdout))


def _fitted(text: str, stream: TextIO) -> str:
    with contextlib.suppress(OSError, ValueError):
        if width := os.get_terminal_size(stream.fileno()).columns:
            return _PROSE.sub(lambda line: "\n".join(wrap_text(line[0], width, indent="  ")), text)
    return text


def replace_control_chars(text: str) -> str:
    """Return `text` for one line of output: with spaces in place of control characters."""
    return text if text.isprintable() else _OBEYED.sub(" ", _BREAKS.sub(" ", text))
