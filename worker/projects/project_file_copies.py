"""Writes a task's own copies of project files. Its functions block: call them in a thread."""

import contextlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from common.disk.atomic_files import sync_directory
from common.errors import Invalid
from common.model.project_mounts import ProjectFile
from worker.engine.config.etc_files import FILES
from worker.engine.filesystem.tar_extractor import resolve_owner
from worker.engine.model.container import ContainerRecord
from worker.runtime import secure_join
from worker.volumes.populate_from_image import open_image_root
from worker.volumes.project_files.project_file_access import write_file
from worker.volumes.project_files.project_file_rules import wanted_files


def resolve_uid_gid(layers: tuple[Path, ...], user: str) -> tuple[int, int]:
    """Return the uid and gid of `user` in an image."""
    if not user:
        return 0, 0
    root = open_image_root(layers)
    try:
        return resolve_owner(root, user)
    except Invalid:  # the start reports this, unless a mounted /etc/passwd has the user
        return 0, 0
    finally:
        os.close(root)


def write_copy(
    top: Path,
    files: Iterable[ProjectFile],
    user: tuple[int, int],
    to_host: Callable[[int, int], tuple[int, int]],
) -> None:
    """Create a file or directory. It is synced, because a task starts again after a power cut.

    `to_host` translates a uid and gid of the container.
    """
    directories = []
    for name, file in wanted_files("", files).items():
        path = top / name
        owner = to_host(*(file.owner or user))
        if file.link:
            path.symlink_to(file.link)
            os.chown(path, *owner, follow_symlinks=False)
        elif file.data is not None:
            with path.open("xb") as stream:
                write_file(stream.fileno(), file, owner)
        else:
            path.mkdir()
            os.chown(path, *owner)
            path.chmod(file.mode if file.is_private else 0o755)
            directories.append(path)
    for directory in directories:
        sync_directory(directory)


def make_mount_points(directory: Path, record: ContainerRecord) -> None:
    """Create the mount points within the copies in `directory`, which may be mounted read-only."""
    files = [*(file.destination for file in record.files), *(f"/etc/{name}" for name in FILES)]
    for copy in record.mounts:
        if Path(copy.source).parent != directory or not os.path.isdir(copy.source):
            continue
        prefix = f"{copy.destination}/"
        inner = {path: False for path in files if path.startswith(prefix)}
        for point in record.mounts:
            if point.destination.startswith(prefix):
                is_whole = point.type != "bind" and not point.subpath
                inner[point.destination] = is_whole or Path(point.source, point.subpath).is_dir()
        root = os.open(copy.source, secure_join.DIRECTORY)
        try:
            for path, is_directory in inner.items():
                with contextlib.suppress(OSError):  # the start reports it, and names the mount
                    os.close(secure_join.open_target(root, path[len(prefix) - 1 :], is_directory))
        finally:
            os.close(root)


def ensure_bind_source(path: str, owner: tuple[int, int]) -> None:
    """Create the source of a bind mount for `owner`, unless it exists."""
    if not os.path.lexists(path):
        with contextlib.suppress(FileExistsError):  # another task was faster
            os.makedirs(path, 0o755)
            os.chown(path, *owner, follow_symlinks=False)
