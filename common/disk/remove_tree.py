"""Deletes folders that containers have filled."""

import contextlib
import errno
import shutil
import subprocess
from pathlib import Path


def remove_tree(folder: Path) -> None:
    """Delete a folder with its contents, and ignore errors. This function blocks.

    `shutil.rmtree` fails if about 1000 folders are nested. Containers can create more.
    """
    try:
        shutil.rmtree(folder, ignore_errors=True)
    except RecursionError:
        with contextlib.suppress(OSError):
            subprocess.run(["rm", "-rf", "--", folder], check=False, stderr=subprocess.DEVNULL)


def put_away(folder: Path, gone: Path) -> Path:
    """Rename a folder before it is deleted, so that a crash leaves no part of it under its name.

    Return its path afterwards. On a full disk, a new name may not fit. Then the folder stays where
    it is, because deleting it is the way to get space. Raises OSError.
    """
    try:
        return folder.rename(gone)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return folder
