"""Saves a tar archive from a node on this machine, and shows the progress of copies."""

import contextlib
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from typing import IO, cast

import click

from cli.client.errors import CliError
from cli.client.exec_stream import ExecStream
from cli.output.extract_tar import unpack_archive
from cli.output.output_file import is_link_to_stdout
from cli.waiting.status_line import StatusLine
from common.byte_sizes import format_bytes

CHUNK = 128 * 1024
_REDRAW_S = 0.2


@contextlib.contextmanager
def show_copy_progress(target: str) -> Iterator[Callable[[bytes], bytes]]:
    """Yield a function that counts data and returns it. A pipe gets only the final line."""
    line, size = StatusLine(), 0
    began = drawn = time.monotonic()

    def count(data: bytes) -> bytes:
        nonlocal size, drawn
        size += len(data)
        if time.monotonic() - drawn > _REDRAW_S and sys.stdout.isatty():
            drawn = time.monotonic()
            speed = format_bytes(int(size / (drawn - began)))
            line.update(f"Copying to {target}: {format_bytes(size)}, {speed}/s")
        return data

    try:
        yield count
    except BaseException:
        if size:
            line.print_note(f"The copy to {target} is incomplete.")
        raise
    line.end(f"Copied {format_bytes(size)} to {target}")


def check_destination(target: str) -> None:
    """Raise an error if `target`, a path or -, cannot take a copy."""
    if target == "-" and sys.stdout.isatty():
        raise click.UsageError(
            "the archive would go to the terminal: redirect it to a file or a pipe"
        )
    if is_link_to_stdout(Path(target)):
        raise CliError(f"cannot copy to {target}: write - as the target, and add: | tar -xO")


def local_destination(path: str, target: str, *, is_directory: bool) -> tuple[Path, str]:
    """Return the directory and name for a copy of `path`, as `cp -r` would. Raises CliError."""
    here = Path(target)
    if target.endswith(("/", "/.")) and not here.is_dir() and not is_directory:
        raise CliError(f"cannot copy to {target}: there is no such directory; create it first")
    if here.is_dir():
        return here, "" if path.endswith("/.") else PurePosixPath(path).name
    if not here.parent.is_dir():
        raise CliError(
            f"cannot copy to {target}: there is no directory {here.parent}; create it first"
        )
    if is_directory and here.exists():
        raise CliError(f"cannot copy the directory {path} over the file {target}; name a directory")
    return here.parent, here.name


def save_archive(stream: ExecStream, path: str, target: str) -> None:
    """Unpack the tar of the file or directory `path` to `target`; print it for -.

    Raises CliError.
    """
    # Imported here, because ctypes would slow the start of other commands.
    from common.host.memory_tuning import configure_malloc

    check_destination(target)
    configure_malloc()
    if target == "-":
        while data := stream.read():
            sys.stdout.buffer.write(data)
        return
    with show_copy_progress(target) as count:
        source = cast(IO[bytes], SimpleNamespace(read=lambda size: count(stream.read(size))))
        try:
            with tarfile.open(fileobj=source, mode="r|", bufsize=CHUNK) as archive:
                top = next(iter(archive), None)
                # A link in the target's place would lead the next copy elsewhere.
                if top is None or not (top.isdir() or top.isfile()):
                    raise CliError(f"cannot copy {path}: it is neither a file nor a directory")
                unpack_archive(archive, *local_destination(path, target, is_directory=top.isdir()))
        except tarfile.TarError as error:
            raise CliError(f"the archive of {path} is damaged: {error}") from error
        stream.wait_for_exit()
