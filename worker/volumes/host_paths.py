"""Finds out which paths this node has."""

import os
import stat
from collections.abc import Iterable

from common.model.host_paths import PathKind


def find_existing(paths: Iterable[str]) -> dict[str, PathKind]:
    """Return those of `paths` that exist. Raises OSError. A file server may block this for ever."""
    found: dict[str, PathKind] = {}
    for path in paths:
        try:
            mode = os.stat(path).st_mode
        except (FileNotFoundError, NotADirectoryError):
            continue
        if stat.S_ISDIR(mode):
            found[path] = "empty" if _is_empty(path) else "directory"
        else:
            found[path] = "file" if stat.S_ISREG(mode) else "other"
    return found


def _is_empty(path: str) -> bool:
    try:
        with os.scandir(path) as entries:
            return next(entries, None) is None
    except PermissionError:  # NFS may refuse root
        return False
