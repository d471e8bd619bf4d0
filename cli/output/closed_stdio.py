"""Keeps closed standard streams from changing what a command does.

When a reader such as `head` has gone, a command still finishes its work, and its exit code says how
that went. BrokenPipeError is raised only for bytes, and for text after `exit_on_broken_pipe`.
"""

import atexit
import contextlib
import os
import sys
from typing import Any, TextIO


class _Pipe:
    """A text stream that drops what nobody reads."""

    def __init__(self, stream: TextIO) -> None:
        self.strict = stream

    def write(self, text: str) -> int:
        with contextlib.suppress(BrokenPipeError):
            self.strict.write(text)
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self.strict.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.strict, name)


def tolerate_closed_streams() -> None:
    """Tolerate closed pipes, and replace streams that are closed, as in `shoal ps >&-`."""
    for number, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        if (stream := getattr(sys, name)) is None:
            redirect_to_devnull(number)  # or the next file or socket would get this number
            setattr(sys, name, open(number, mode, encoding="utf-8", closefd=False))  # noqa: SIM115
        elif mode == "w" and not stream.isatty():
            setattr(sys, name, _Pipe(stream))
            atexit.register(_drop_unread, stream)


def exit_on_broken_pipe() -> None:
    """Let a closed pipe end this command, which changes nothing and may print forever."""
    for name in ("stdout", "stderr"):
        if isinstance(stream := getattr(sys, name), _Pipe):
            setattr(sys, name, stream.strict)


def redirect_to_devnull(descriptor: int) -> None:
    """Connect `descriptor` to /dev/null."""
    nowhere = os.open(os.devnull, os.O_RDWR)
    if nowhere != descriptor:
        os.dup2(nowhere, descriptor)
        os.close(nowhere)


def _drop_unread(stream: TextIO) -> None:
    """Keep Python from reporting the unwritten rest of `stream` when it exits."""
    with contextlib.suppress(OSError, ValueError):
        try:
            stream.flush()
        except BrokenPipeError:
            redirect_to_devnull(stream.fileno())
