"""Deletes directories that containers have filled."""

import contextlib
import errno
import shutil
import subprocess
from pathlib import Path


def remove_tree(directory: Path) -> None:
    """Delete a directory with its contents, and ignore errors. This function blocks.

    `shutil.rmtree` fails if about 1000 directories are nested. Containers can create more.
    """
    try:
        shutil.rmtree(directory, ignore_errors=True)
    except RecursionError:
        with contextlib.suppress(OSError):
            subprocess.run(["rm", "-rf", "--", directory], check=False, stderr=subprocess.DEVNULL)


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
