"""Shows the progress of an operation in one line."""

import shutil
import sys

import click

from cli.output.sanitize_terminal import print_unfiltered, replace_control_chars

REMINDER_S = 60.0  # how often a long wait is named in a pipe, so that a CI log shows life


class StatusLine:
    """A line that is rewritten on a terminal. In a pipe, each change is a new line.

    With `quiet`, nothing is printed.
    """

    def __init__(self, *, quiet: bool = False) -> None:
        self._quiet = quiet
        self._is_live = sys.stdout.isatty()
        self._last = ""

    def update(self, text: str) -> None:
        """Replace the line by `text`. If it is wider than the terminal, it is cut."""
        if self._quiet or text == self._last:
            return
        self._last = text
        if self._is_live:
            width = shutil.get_terminal_size().columns
            print_unfiltered(f"\r\033[K{replace_control_chars(text)[: width - 1]}", nl=False)
        else:
            click.echo(text)

    def print_note(self, text: str) -> None:
        """Print `text` to standard error, above the next line."""
        if self._is_live:
            print_unfiltered("\r\033[K", nl=False)
            self._last = ""
        click.echo(text, err=True)

    def end(self, text: str = "") -> None:
        """End the line, so that later output begins below it.

        If `text` is given, it replaces the line.
        """
        if self._quiet:
            return
        if self._is_live:
            print_unfiltered("\r\033[K", nl=False)
            click.echo(text or self._last)
        elif text:
            click.echo(text)
        self._last = ""
