"""Writes a file that a command creates for the user."""

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import click

from cli.client.connection import Response
from cli.client.errors import CliError

CHUNK = 1024 * 1024  # maximum number of bytes of an archive to copy at once


@contextlib.contextmanager
def open_atomic(name: str, *, private: bool = False) -> Iterator[BinaryIO]:
    """Yield a file that replaces the file `name` when it is complete.

    After an error, the old file stays. A device or a named pipe is written to directly. With
    `private`, only the user can read the new file. Raises CliError.
    """
    path = Path(name)
    temporary = path.parent / f".{path.name}.new"  # `with_name` refuses the path "."
    try:
        if _is_device(path) or is_link_to_stdout(path):
            with path.open("wb") as target:
                yield target
            return
        temporary.unlink(missing_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with os.fdopen(os.open(temporary, flags, 0o600 if private else 0o666), "wb") as target:
            yield target
            target.flush()
            os.fsync(target.fileno())
        temporary.replace(path)
    except (ConnectionError, TimeoutError):
        raise  # the caller's connection to the daemon broke, not the file
    except OSError as error:
        raise CliError(f"cannot write {name}: {error.strerror or error}") from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def is_link_to_stdout(path: Path) -> bool:
    """Whether `path` is a link such as /dev/stdout, which root could replace by a file."""
    try:
        found = path.stat()
        return path.is_symlink() and any(os.path.samestat(found, os.fstat(fd)) for fd in (1, 2))
    except OSError:
        return False


def _is_device(path: Path) -> bool:
    """Whether something other than a regular file is at `path`. Raises IsADirectoryError."""
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return False
    if stat.S_ISDIR(mode):
        raise IsADirectoryError(None, "it is a directory")
    return not stat.S_ISREG(mode)


def write_archive(response: Response, output: str | None) -> None:
    """Write a response's body to the file `output`, or to standard output.

    A regular file is only replaced when the whole response has arrived. Raises CliError,
    UsageError, OSError and MalformedResponse.
    """
    import shutil  # imported here, because the import is slow

    if output is None:
        if sys.stdout.isatty():
            raise click.UsageError("the archive would go to the terminal: give --output FILE")
        shutil.copyfileobj(response, sys.stdout.buffer, CHUNK)
        return
    with open_atomic(output, private=True) as file:  # it has files that only root may read
        shutil.copyfileobj(response, file, CHUNK)
