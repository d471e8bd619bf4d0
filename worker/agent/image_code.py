"""Finds the VOLUMEs in which an image has code. A kept volume would hide the next release."""

import os
import stat
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

from worker.engine.filesystem.changes import open_image_root
from worker.runtime import secure_join
from worker.runtime import syscalls as sc

_SUFFIXES = frozenset(
    {".php", ".py", ".rb", ".js", ".mjs", ".ts", ".jar", ".war", ".dll", ".sh", ".html", ".css"}
)
_PROGRAM_STARTS = (b"\x7fELF", b"#!")


def paths_with_code(layers: tuple[Path, ...], paths: Sequence[str]) -> list[str]:
    """Return the `paths` under which the image has executables or web pages. Raises OSError."""
    if not layers:
        return []
    root = open_image_root(layers)
    try:
        return [path for path in paths if _has_code(root, path)]
    finally:
        os.close(root)


def _has_code(root: int, path: str) -> bool:
    try:
        top = sc.openat2(root, path, secure_join.DIRECTORY, secure_join.INSIDE)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        for _, directories, names, directory in os.fwalk(dir_fd=top):
            # Home directories have the hidden scripts of shells and tools.
            directories[:] = [name for name in directories if not name.startswith(".")]
            if any(_is_code(directory, name) for name in names if not name.startswith(".")):
                return True
    finally:
        os.close(top)
    return False


def _is_code(directory: int, name: str) -> bool:
    mode = os.lstat(name, dir_fd=directory).st_mode
    if not stat.S_ISREG(mode):
        return False
    if PurePosixPath(name).suffix in _SUFFIXES:
        return True
    if not mode & stat.S_IXUSR:
        return False
    with open(os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory), "rb") as file:
        return file.read(4).startswith(_PROGRAM_STARTS)
