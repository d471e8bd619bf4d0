"""Removes what Shoal has created for mounts from the writable layer of an ended container.

Without its mount, an empty file can keep a server from starting, as among its settings.
"""

import contextlib
import errno
import os
import posixpath
import stat
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from common.volumes.anonymous_volumes import clean
from worker.engine.filesystem.changes import open_image_root, resolve_links
from worker.engine.model.container import ContainerRecord
from worker.runtime import secure_join
from worker.runtime import syscalls as sc

_NO_LINKS = secure_join.INSIDE | sc.RESOLVE_NO_SYMLINKS
_NOT_OURS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENOTEMPTY)


class Placeholders(NamedTuple):
    """The paths at which an empty file, an empty directory, or a link to a target is Shoal's."""

    files: Collection[str]
    directories: Collection[str]
    links: Mapping[str, str]


def mount_targets(record: ContainerRecord) -> set[str]:
    """Return the paths of a container's mounts, secrets and configs."""
    mounts = {clean(point.destination) for point in record.mounts}
    return mounts | {clean(file.destination) for file in record.files}


def remove(upper: Path, lower: tuple[Path, ...], placeholders: Placeholders) -> None:
    """Remove the placeholders at which the image has nothing. Raises OSError.

    This function blocks: call it in a thread.
    """
    with contextlib.ExitStack() as opened:
        image = open_image_root(lower)
        opened.callback(os.close, image)
        layer = os.open(upper, secure_join.DIRECTORY)
        opened.callback(os.close, layer)
        paths = {*placeholders.files, *placeholders.directories, *placeholders.links}
        for path in sorted(paths, reverse=True):
            try:
                if not _exists(image, path):
                    _remove_one(layer, resolve_links(image, path), path, placeholders)
            except OSError as error:
                if error.errno not in _NOT_OURS:
                    raise


def _exists(image: int, path: str) -> bool:
    try:
        os.close(sc.openat2(image, path, os.O_PATH | os.O_NOFOLLOW, secure_join.INSIDE))
    except FileNotFoundError:
        return False
    return True


def _remove_one(layer: int, real_path: str, path: str, placeholders: Placeholders) -> None:
    directory, name = posixpath.split(real_path)
    parent = sc.openat2(layer, directory, secure_join.DIRECTORY, _NO_LINKS)
    try:
        info = os.lstat(name, dir_fd=parent)
        if stat.S_ISLNK(info.st_mode):
            if os.readlink(name, dir_fd=parent) == placeholders.links.get(path):
                os.unlink(name, dir_fd=parent)
        elif stat.S_ISDIR(info.st_mode) and path in placeholders.directories:
            os.rmdir(name, dir_fd=parent)
        elif stat.S_ISREG(info.st_mode) and not info.st_size and path in placeholders.files:
            os.unlink(name, dir_fd=parent)
    finally:
        os.close(parent)
