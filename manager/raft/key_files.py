"""Stores small files with keys. If a file is corrupt, it is restored from its copy.

`common/disk/state_files.py` explains the file names. All files are readable only by their owner.
No file contains an old key after `remove`, or after `replace` together with `remove_corrupt`. Call
these functions in a thread: they block.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from common.disk import atomic_files, state_files

T = TypeVar("T")
log = logging.getLogger(__name__)

MODE = 0o600


def replace(path: Path, data: bytes) -> None:
    """Replace a file and its copy. After a crash, the file has either the old or the new content.

    After a crash, the copy can be old or missing. The next `read` corrects this. Raises OSError if
    the file could not be replaced. If only the copy cannot be written, this is logged.
    """
    copy = _copy_of(path)
    atomic_files.replace(path, data, mode=MODE)
    # Delete the old copy even if the disk has no space for a new one: it may contain an old key.
    copy.unlink(missing_ok=True)
    try:
        atomic_files.replace(copy, data, mode=MODE)
    except OSError as error:
        log.warning("cannot write %s: %s", copy, error)


def read(path: Path, parse: Callable[[bytes], T]) -> T:
    """Read a file, and return the result of `parse` for its content.

    If the file is corrupt or missing, it is restored from its copy. If there is no good copy, this
    raises CorruptFile or FileNotFoundError (see `state_files.read`).
    """
    try:
        return state_files.read(path, parse)
    finally:
        # `state_files.read` may have written the file or its copy again, with another mode.
        for each in (path, _copy_of(path)):
            # There may be no file, and while `replace` runs, there is no copy for a moment.
            with contextlib.suppress(FileNotFoundError):
                if each.stat().st_mode & 0o777 != MODE:
                    each.chmod(MODE)


def remove(path: Path) -> None:
    """Remove a file, its copy, and corrupt versions of both."""
    remove_corrupt(path)
    state_files.remove(path)


def remove_corrupt(path: Path) -> None:
    """Remove the corrupt versions of a file, and those of its copy.

    Damaged files are kept under another name, and may contain an old key, or a key that is not
    encrypted. Call this only when the file itself is removed or replaced.
    """
    for each in _put_aside(path):
        each.unlink(missing_ok=True)
        log.warning("removed the damaged file %s, because it may contain an old key", each)


def _put_aside(path: Path) -> Iterator[Path]:
    for name in (path.name, _copy_of(path).name):
        yield from state_files.quarantined_files(path.parent, [name])


def _copy_of(path: Path) -> Path:
    return path.with_name(f"{path.name}{state_files.COPY}")
