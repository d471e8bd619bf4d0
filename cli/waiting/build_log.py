"""Shows a build of a stack: a live line or, in a pipe, a line each minute; and a failed step."""

import contextlib
import re
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Self

import click

from cli.output.sanitize_terminal import print_unfiltered, replace_control_chars
from cli.waiting.status_line import REMINDER_S

Messages = Iterator[dict[str, Any]]

_LINES_MAX = 100  # of a failed step; enough for a traceback and what the tool prints after it
_LINE_MAX = 2000  # characters; a progress bar may never end its line
_REMINDER_MAX = 300  # characters
_STEP = re.compile(r"Step (\d+/\d+) : (.*)")
_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BUILDERS_OWN = (" ---> ", "Removing intermediate")
_CLEAR = "\r\x1b[K"


class BuildLog:
    """Takes the output of a build. Leaving its `with` block removes the live line."""

    def __init__(self, title: str, *, verbose: bool, quiet: bool) -> None:
        self._title = title
        self._verbose = verbose
        self._is_live = not verbose and not quiet and sys.stdout.isatty()
        self._step = ""
        self._lines: deque[str] = deque(maxlen=_LINES_MAX)  # the output of the step
        self._count = 0  # of all its lines
        self._unended = ""
        self._status = ""
        self._has_ended = threading.Event()
        # A thread, because a step may print nothing for minutes.
        self._reminder = threading.Thread(target=self._remind, daemon=True)
        self._reminds = not verbose and not quiet and not self._is_live

    def __enter__(self) -> Self:
        if self._verbose:
            click.echo(f"{self._title}: building")
        self.set_status("building")
        if self._reminds:
            self._reminder.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end_live_line()

    def follow(self, objects: Messages, show: Callable[[Messages], object]) -> None:
        """Read the daemon's messages until they end. With `verbose`, `show` prints them."""
        if self._verbose:
            show(objects)
            return
        for item in objects:
            if text := str(item.get("stream") or ""):
                self._add(text)
            elif "status" in item:  # of a pull
                self.set_status(f"{self._step} | {item['status']}")

    def set_status(self, text: str) -> None:
        """Replace the live line."""
        self._status = text
        if self._is_live:
            # Characters beyond ASCII may be wide, and a line that wraps cannot be replaced.
            line = (
                replace_control_chars(f"{self._title}: {text}").encode("ascii", "replace").decode()
            )
            print_unfiltered(_CLEAR + line[: shutil.get_terminal_size().columns - 1], nl=False)

    def show_failed_step(self) -> None:
        """Print the last step and the end of its output, unless they have been printed."""
        self._end_live_line()
        if self._unended:
            self._add("\n")
        if self._step:
            click.echo(self._step, err=True)
        if hidden := self._count - len(self._lines):
            click.echo(f"({hidden} earlier lines; --verbose shows them)", err=True)
        for line in self._lines:
            click.echo(line, err=True)

    def _add(self, text: str) -> None:
        # The builder sends each step as one message, so a command's output is rarely taken for one.
        if step := _STEP.match(text):
            self._step, self._count, self._unended = f"[{step[1]}] {step[2]}", 0, ""
            self._lines.clear()
            self.set_status(self._step)
        elif not text.startswith(_BUILDERS_OWN):
            *lines, unended = (self._unended + text).split("\n")
            self._unended = unended[-_LINE_MAX:]
            self._lines.extend(map(_as_seen, lines))
            self._count += len(lines)
            if lines and self._lines[-1].strip():
                self.set_status(f"{self._step.partition(' ')[0]} {self._lines[-1].strip()}")

    def _remind(self) -> None:
        start_s = time.monotonic()
        while not self._has_ended.wait(REMINDER_S):
            taken_s = time.monotonic() - start_s
            line = f"{self._title}: still building after {taken_s:.0f} s: {self._status}"
            with contextlib.suppress(OSError):  # the command's next line reports a closed pipe
                click.echo(replace_control_chars(line[:_REMINDER_MAX]))

    def _end_live_line(self) -> None:
        self._has_ended.set()
        if self._reminder.is_alive():
            self._reminder.join()
        if self._is_live:
            print_unfiltered(_CLEAR, nl=False)
        self._is_live = False


def _as_seen(line: str) -> str:
    """Return what stays of a line on a terminal, without colours."""
    return _ESCAPES.sub("", line).rstrip("\r").rpartition("\r")[2][:_LINE_MAX]
