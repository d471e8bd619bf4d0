"""Writes shared images to a plain directory for a backup, and reads them from there.

Each file is named after its digest, so images that have a layer in common share its file.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.docker.image_reference import Reference
from common.errors import NotFound
from worker.images.shared_image_source import SharedImageSource
from worker.images.shared_image_store import SharedImageStore, image_descriptors
from worker.images.store.content_store import file_digest


class SharedImageBackup:
    """The files of shared images in `directory`. Methods raise NotFound if one lacks a file."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sound: set[str] = set()

    async def add(self, name: Reference, store: SharedImageStore) -> None:
        """Link or copy an image from `store`. Raises DiskFull."""
        source = _source(name, store.find_local_blob)
        await run_in_thread_shielded(lambda: self._directory.mkdir(exist_ok=True))
        for part in await image_descriptors(name, source):
            await source.download_blob(part, self._path(part.digest), lambda _: None)

    async def verify(self, name: Reference) -> None:
        """Compare all files of an image with their digests."""
        for part in await image_descriptors(name, _source(name, self._local)):
            if await read_in_thread(self._local, part.digest) is None:
                raise NotFound(f"the file {part.digest[:19]} of {name.familiar_name} is missing")

    async def restore(self, name: Reference, store: SharedImageStore, now: float) -> None:
        """Put an image into `store`. Raises as `SharedImageStore.fetch_image` does."""
        await store.fetch_image(name, _source(name, self._local), now)

    def _path(self, digest: str) -> Path:
        return self._directory / digest.removeprefix("sha256:")

    def _local(self, digest: str) -> Path | None:
        path = self._path(digest)
        if digest not in self._sound and not (path.is_file() and file_digest(path) == digest):
            return None
        self._sound.add(digest)
        return path


def _source(name: Reference, local: Callable[[str], Path | None]) -> SharedImageSource:
    return SharedImageSource(reference=name, nodes=(), ask=_no_node, local=local)


def _no_node(*_: object) -> NoReturn:
    raise AssertionError("a source without nodes asks none")
