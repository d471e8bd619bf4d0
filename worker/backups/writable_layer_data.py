"""Finds data in a container's writable layer, which no backup contains.

Most files there are scratch. So only SQLite databases count, and directories with telling names.
"""

import contextlib
import os
import stat
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path, PurePosixPath

from common.asyncio_tasks import read_in_thread
from common.errors import NotFound
from common.protocol.backups import LAYER_PATH_LENGTH_MAX, LAYER_PATHS_MAX
from worker.engine.engine import Engine
from worker.volumes.single_path_restore import SQLITE_HEADER

ENTRIES_MAX, DEPTH_MAX = 50_000, 8  # how far one layer is searched
_DATA = {"attachments", "data", "media", "upload", "uploads"}
_SCRATCH = {
    *("cache", "log", "logs", "run", "sessions", "temp", "tmp", "__pycache__", "npm", "pki"),
    *("dist-packages", "node_modules", "site-packages", "vendor", "static", "staticfiles", "rpm"),
}


async def data_paths_by_task(
    engine: Engine, task_ids: Collection[str]
) -> dict[str, dict[str, bool]]:
    """Return the result of `find_data_paths` for each of these tasks that has any."""
    found = {}
    for container in engine.list(all=True):
        if container.task_id in task_ids:
            with contextlib.suppress(NotFound):  # it was removed meanwhile
                layer = engine.files.upper_dir(container.id)
                if paths := await read_in_thread(find_data_paths, layer):
                    found[container.task_id] = paths
    return found


def find_data_paths(layer: Path) -> dict[str, bool]:
    """Return paths in the container, and whether each is a database. This function blocks."""
    found = {}
    with contextlib.suppress(OSError):  # the container deletes files, or is removed
        for path, parent in islice(_entries(layer), ENTRIES_MAX):
            if (header := read_header(path.name, parent)) == SQLITE_HEADER:
                found[str(path)] = True
            elif header and (named := [one for one in path.parents if one.name.lower() in _DATA]):
                found[str(named[-1])] = False
    paths = (path for path in found if path.isprintable() and len(path) <= LAYER_PATH_LENGTH_MAX)
    first = sorted(paths, key=lambda path: (not found[path], path))[:LAYER_PATHS_MAX]
    return {path: found[path] for path in first}


def _entries(layer: Path) -> Iterator[tuple[PurePosixPath, int]]:
    """Yield each path with the descriptor of its directory. No symbolic link is followed."""
    for top, directories, files, parent in os.fwalk(layer):
        here = PurePosixPath("/", Path(top).relative_to(layer))
        wanted = [name for name in directories if name.lower().lstrip(".") not in _SCRATCH]
        directories[:] = wanted if len(here.parts) <= DEPTH_MAX else []
        yield from ((here / name, parent) for name in (*files, *directories))


def read_header(name: str, parent: int) -> bytes:
    """Return the start of a regular file. The container may put a device in its place any time."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        opened.callback(os.close, handle)
        if stat.S_ISREG(os.fstat(handle).st_mode):
            file = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
            opened.callback(os.close, file)
            return os.read(file, len(SQLITE_HEADER))
    return b""
