"""Deletes directories that containers have filled."""

import contextlib
import errno
import os
import shutil
import subprocess
from pathlib import Path

_LEVELS_MAX = 200


def remove_tree(directory: Path) -> None:
    """Delete a directory with its contents, and ignore errors. This function blocks.

    Containers can nest more directories than `shutil.rmtree` copes with: for each level, it keeps a
    descriptor and the whole path.
    """
    with contextlib.suppress(RecursionError):  # it may have grown meanwhile
        if not _is_deep(directory):
            shutil.rmtree(directory, ignore_errors=True)
            return
    with contextlib.suppress(OSError):
        subprocess.run(["rm", "-rf", "--", directory], check=False, stderr=subprocess.DEVNULL)


def _is_deep(directory: Path) -> bool:
    waiting = [] if os.path.islink(directory) else [(str(directory), 0)]
    while waiting:
        path, level = waiting.pop()
        if level > _LEVELS_MAX:
            return True
        try:
            with os.scandir(path) as entries:
                waiting += ((e.path, level + 1) for e in entries if e.is_dir(follow_symlinks=False))
        except OSError as error:
            if error.errno == errno.ENAMETOOLONG:
                return True
    return False


def rename_for_deletion(directory: Path, gone: Path) -> Path:
    """Rename a directory before it is deleted, so that a crash leaves no part of it under its name.

    Return its path afterwards. On a full disk, a new name may not fit. Then the directory stays
    where it is, because deleting it is the way to get space. Raises OSError.
    """
    try:
        return directory.rename(gone)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return directory
