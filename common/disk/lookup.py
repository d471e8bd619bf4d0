"""Looks for files where their absence has consequences: what cannot be read may still be there.

The methods of `Path` take any error for absence: `glob` since Python 3.13, the others since 3.14.
These functions raise OSError instead. They block.
"""

import errno
import fnmatch
import os
import stat
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    return _mode(path) != 0


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def glob(directory: Path, pattern: str) -> list[Path]:
    """Return the paths that match `pattern`, also hidden ones. It may have slashes, but no `**`."""
    first, _, rest = pattern.partition("/")
    try:
        names = os.listdir(directory)
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return []
    found = [directory / name for name in names if fnmatch.fnmatchcase(name, first)]
    return [below for path in found for below in glob(path, rest)] if rest else found


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has a null byte in its name
        return 0
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return 0
