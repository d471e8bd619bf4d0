"""Reads the key of a backup, but never from an argument, which other users could see."""

import os
import sys
from typing import TYPE_CHECKING

import click

from cli.client.errors import CliError
from cli.flags import bounded_read
from common.errors import Invalid

if TYPE_CHECKING:
    from common.crypto.encryption import DataKey


VARIABLE = "SHOAL_BACKUP_KEY"


key_option = click.option(
    "--key-file",
    metavar="FILE",
    help=f"Read the backup key from FILE (default: from {VARIABLE}, or ask for it).",
)


def read_backup_key(file: str | None) -> tuple[str, "DataKey"]:
    """Return the backup key as text, and as the object that decrypts a backup. Raises CliError."""
    from common.state_backups.backup_key import parse_backup_key

    text = _text(file).strip()
    try:
        return text, parse_backup_key(text)
    except Invalid as error:
        raise CliError(str(error)) from error


def _text(file: str | None) -> str:
    if file is not None:
        try:
            return bounded_read.read_text(file, errors="replace")
        except OSError as error:
            raise CliError(f"cannot read --key-file {file}: {error.strerror}") from error
    if text := os.environ.get(VARIABLE, ""):
        return text
    if not sys.stderr.isatty():
        raise CliError(f"the backup key is missing: give --key-file FILE, or set {VARIABLE}")
    # The prompt reads from the terminal and not from standard input, which may be the backup.
    answer: str = click.prompt("Enter backup key", hide_input=True, err=True)
    return answer
