"""Reads and writes small state files. Most have a copy, from which a corrupt file is restored.

    NAME              JSON; the last field, `crc32`, is a checksum of the text before this field
    NAME.copy         the same content; used if the file is corrupt or missing
    NAME.damaged      a corrupt file that was renamed; the next ones are `.damaged-2`, …

Releases before 0.2.0 wrote neither checksum nor copy, and ignore both. Corrupt files are renamed,
so that they can be repaired by hand. Call these functions in a thread: they block.
"""

import glob
import logging
import os
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec

from common.disk import atomic_files
from common.disk.reserve import is_disk_full_error

COPY, DAMAGED = ".copy", ".damaged"
_FIELD = b',"crc32":"'
_END = b'"}'
_DIGITS = 8

T = TypeVar("T")
log = logging.getLogger(__name__)


class CorruptFile(Exception):
    """The content of a file is not what Shoal wrote. The message says why."""


def encode(value: msgspec.Struct) -> bytes:
    """Return `value` as JSON with a checksum. `value` must have at least one field to write."""
    text = msgspec.json.encode(value)[:-1]
    return text + _FIELD + b"%08x" % zlib.crc32(text) + _END


def decode(data: bytes, kind: type[T]) -> T:
    """Return the value in `data`, the result of `encode`. Raises CorruptFile.

    Data without a checksum is accepted.
    """
    text, field, end = data.rstrip().rpartition(_FIELD)
    has_checksum = field and len(end) == _DIGITS + len(_END) and end.endswith(_END)
    if has_checksum and end[:_DIGITS] != b"%08x" % zlib.crc32(text):
        raise CorruptFile(
            "its checksum is wrong: the disk changed it, or somebody did; "
            "after an edit by hand, remove the field crc32"
        )
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptFile(str(error) if data else "it is empty") from error


def create(path: Path, data: bytes, *, sync: bool = True) -> None:
    """Write a new file and its copy. After a crash, `read` finds the whole content or no file.

    With `sync`, this is also true after a power failure. It is enough to sync the copy, so this
    function is faster than `replace`. The directory is not synced, because ext4, xfs and btrfs
    write the name of a new file together with its content.
    """
    copy = _copy_of(path)
    try:
        with open(copy, "wb") as file:
            file.write(data)
            if sync:
                file.flush()
                os.fsync(file.fileno())
        atomic_files.replace(path, data, sync=False)
    except OSError:
        copy.unlink(missing_ok=True)  # otherwise, `read` would create the file from it
        raise


def replace(path: Path, data: bytes, *, sync: bool = True) -> None:
    """Replace a file and its copy. After a crash, the file has the old or the new content.

    Raises OSError if the file cannot be written. If only the copy cannot be written, log a warning.
    """
    atomic_files.replace(path, data, sync=sync)
    _write_copy(path, data)


def read(path: Path, parse: Callable[[bytes], T], *, has_copy: bool = True) -> T:
    """Read a file, and return the value that `parse` returns for its content.

    `parse` must raise CorruptFile for invalid content. With `has_copy`, a corrupt or missing file
    is restored from its copy, and the corrupt file is renamed, unless it is empty. If the file is
    good, but its copy differs, the copy is written again.

    If there is no good copy either, nothing is changed. Then this function raises CorruptFile for a
    corrupt file, and FileNotFoundError for a missing one. Raises OSError if the disk cannot be read
    or written.
    """
    try:
        data = path.read_bytes()
        value = parse(data)
    except (FileNotFoundError, CorruptFile) as error:
        if has_copy and (restored := _restore(path, parse, error)) is not None:
            return restored[0]
        raise
    if has_copy:
        _renew_copy(path, data, parse)
    return value


def remove(path: Path) -> None:
    """Remove a file and its copy."""
    # Delete the copy first: if a crash left only the copy, `read` would restore the file.
    _copy_of(path).unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def quarantine(path: Path, why: object, remedy: str) -> Path:
    """Rename a corrupt file, log an error, and return the new path.

    `remedy` is a sentence for the log. It says what is missing now, and what the user should do.
    """
    aside = _unused(path)
    path.rename(aside)
    log.error("%s is damaged (%s); it was put aside as %s. %s", path, why, aside.name, remedy)
    return aside


def quarantined_files(directory: Path, patterns: Iterable[str]) -> list[Path]:
    """Return the corrupt files in `directory` that `quarantine` has renamed.

    `patterns` are glob patterns for the paths that the files had before.
    """
    # Unlike `Path.glob`, `glob.glob` skips a directory that is removed during the search.
    return sorted(
        {
            directory / name
            for pattern in patterns
            for name in glob.glob(f"{pattern}{DAMAGED}*", root_dir=directory, include_hidden=True)
        }
    )


def _restore(path: Path, parse: Callable[[bytes], T], error: Exception) -> tuple[T] | None:
    """Restore the file from its copy, and return its value in a tuple.

    Return None if the copy is corrupt or missing too.
    """
    try:
        data = _copy_of(path).read_bytes()
        value = parse(data)
    except (FileNotFoundError, CorruptFile):
        return None
    if isinstance(error, CorruptFile) and path.stat().st_size:
        quarantine(path, error, "It was restored from its copy: nothing is missing.")
    else:  # an empty file can remain after a power failure
        log.warning("%s was empty or missing; it was restored from its copy", path)
    try:
        atomic_files.replace(path, data)
    except OSError as failure:
        if not is_disk_full_error(failure):
            raise
        _copy_of(path).replace(path)  # needs no space; the next read or write makes a new copy
    return (value,)


def _renew_copy(path: Path, data: bytes, parse: Callable[[bytes], T]) -> None:
    """Write `data`, the content of the file, to its copy, unless the copy has the same content."""
    copy = _copy_of(path)
    try:
        old = copy.read_bytes()
    except OSError:  # the copy is missing, or cannot be read from the disk
        _write_copy(path, data)
        return
    if old == data:
        return
    if not old:  # an empty copy can remain after a power failure
        log.warning("%s was empty; it was written again", copy)
    else:
        try:
            # If the copy is not corrupt, it is only outdated, for example after a crash
            parse(old)
        except CorruptFile as error:
            quarantine(copy, error, "It is the copy of a good file, and was written again.")
    _write_copy(path, data)


def _write_copy(path: Path, data: bytes) -> None:
    try:
        atomic_files.replace(_copy_of(path), data, sync=False)
    except OSError as error:  # for example if the disk is full; the file itself is good
        log.warning("cannot write the copy of %s: %s", path, error)


def _copy_of(path: Path) -> Path:
    return path.with_name(f"{path.name}{COPY}")


def _unused(path: Path) -> Path:
    """Return an unused name for a corrupt file."""
    aside = path.with_name(f"{path.name}{DAMAGED}")
    number = 1
    while os.path.lexists(aside):
        number += 1
        aside = path.with_name(f"{path.name}{DAMAGED}-{number}")
    return aside
