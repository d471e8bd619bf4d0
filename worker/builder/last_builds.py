"""Records which entries of the build cache the last build of each service has used.

The next build will probably need them, so they stay as long as the disk has room. A last build
counts while the node has its image, which ends some time after its service is removed. If the file
is lost, the entries are like all others until the next build.
"""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Container, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.disk import atomic_files

if TYPE_CHECKING:  # a node that never builds does not load the builder
    from worker.builder.build_request import BuildRequest

_NAMES_MAX = 500  # clients choose the names

log = logging.getLogger(__name__)


class LastBuild(msgspec.Struct):
    """`keys`: of the entries that it has used. `image`: its id; "" unless a build has succeeded."""

    keys: set[str] = set()
    image: str = ""


def build_name(request: "BuildRequest") -> str:
    """Return what a build has in common with the earlier ones that it replaces."""
    repositories = sorted({f"{name.host}/{name.path}" for name in request.names})
    names = [request.service] if request.service else repositories
    parts = request.user, request.target, request.platform, names
    return hashlib.sha256(ascii(parts).encode()).hexdigest()


class LastBuilds:
    """The last build of each name, the oldest first, and the builds that are running."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._by_name: dict[str, LastBuild] = {}
        self._running: dict[int, LastBuild] = {}
        self._writing = asyncio.Lock()
        self._is_saved = True

    def open(self) -> None:
        """Read the file. Call it in a thread: it blocks."""
        try:
            self._by_name = msgspec.json.decode(self._path.read_bytes(), type=dict[str, LastBuild])
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:  # a power failure may have left the file empty
            log.info("cannot read %s (%s): builds may repeat some steps", self._path, error)

    @contextlib.contextmanager
    def record(self, name: str) -> Iterator[LastBuild]:
        """Yield a record for a build to fill in.

        A build that fails adds to the one before: the next may need the steps of either.
        """
        build = LastBuild()
        self._running[id(build)] = build
        try:
            yield build
        finally:
            del self._running[id(build)]
            if build.keys:
                before = self._by_name.pop(name, LastBuild())
                failed = LastBuild(before.keys | build.keys, before.image)
                self._by_name[name] = build if build.image else failed
                self._is_saved = False
            if len(self._by_name) > _NAMES_MAX:
                del self._by_name[next(iter(self._by_name))]

    def forget_removed(self, images: Container[str]) -> None:
        """Forget the builds whose image is not among `images`."""
        for name, build in [*self._by_name.items()]:
            if build.image and build.image not in images:
                del self._by_name[name]

    def used_keys(self) -> set[str]:
        builds = (*self._by_name.values(), *self._running.values())
        return set[str]().union(*(build.keys for build in builds))

    async def save(self) -> None:
        """Write the file, if a build has ended since the last time. Raises OSError."""
        async with self._writing:
            if self._is_saved:
                return
            data, self._is_saved = msgspec.json.encode(self._by_name), True
            await run_in_thread_shielded(lambda: atomic_files.replace(self._path, data, sync=False))
