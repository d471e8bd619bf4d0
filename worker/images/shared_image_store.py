"""A manager's copies of the cluster's shared images, for all their platforms.

images/shared/
  blobs/HEX   manifests, configurations and packed layers; hard links if the node's store has them
  kept/HEX    one for each complete image: the digests of its files. Its time is that of the last
              moment at which the image was shared or needed

These copies are not among the node's images, so no prune and no `image rm` reaches them.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk import atomic_files, lookup
from common.disk.disk_space import read_disk_space
from common.disk.remove_tree import remove_tree
from common.docker.image_reference import Reference
from common.errors import Invalid
from worker.images.registry.repository import ImageSource
from worker.images.store import manifest as manifests
from worker.images.store.content_store import (
    ContentStore,
    file_digest,
    translate_disk_full,
)
from worker.images.store.manifest import Descriptor, Manifest, ManifestIndex
from worker.images.store.singleflight import Report, SingleFlight

# How long an image that nothing names stays: a service for it may be about to be created.
KEPT_S = 24 * 3600.0
KEPT_ON_FULL_DISK_S = 3600.0
_RECHECK_S = 24 * 3600.0  # files are read again after this time, even if they seem unchanged


class ExpendableImages(NamedTuple):
    """The digests of the copies that may go if the disk needs their space, in that order."""

    unneeded: tuple[str, ...] = ()  # the cluster does not name them any more
    old: tuple[str, ...] = ()  # only a rollback by more than one deployment needs them


async def keep_all() -> ExpendableImages:
    """Answer for a node that cannot ask the cluster's store."""
    return ExpendableImages()


class SharedImageStore:
    """Fetches, checks and removes this node's copies of shared images."""

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._directory = store.directory / "shared"
        self._blobs, self._kept = self._directory / "blobs", self._directory / "kept"
        self._digests: dict[tuple[int, int, int, int], str] = {}  # by device, inode, size and time
        self._digests_since = 0.0
        self._flights: SingleFlight[None] = SingleFlight()
        self._holding = 0
        self._sweeping = asyncio.Lock()
        self._may_have_leftovers = True
        self._fetching: list[list[Descriptor]] = []  # the files of each image that is being fetched
        self.removed: set[str] = set()  # digests of the images that went for lack of space
        self.expendable: Callable[[], Awaitable[ExpendableImages]] = keep_all

    def blob_path(self, digest: str) -> Path:
        """Return the path of a file of a shared image, whether it exists or not."""
        return self._blobs / _hex(digest)

    def has_images(self) -> bool:
        """Whether this node may have files of shared images. Call it in a thread: it blocks."""
        return lookup.is_dir(self._kept)

    def has_all(self, digests: Collection[str]) -> bool:
        """Whether this node has a copy of each of these images."""
        return all(lookup.exists(self._kept / _hex(digest)) for digest in digests)

    def kept_since(self) -> dict[str, float]:
        """Return when each image was last shared or needed. Call it in a thread: it blocks."""
        times = {}
        for path in lookup.glob(self._kept, "?" * 64):
            with contextlib.suppress(FileNotFoundError):  # it has expired meanwhile
                times[f"sha256:{path.name}"] = path.stat().st_mtime
        return times

    def image_sizes(self) -> dict[str, int]:
        """Return the bytes of each image by its digest. Call it in a thread: it blocks.

        A file counts once. If it is also among the node's images, it counts only here.
        """
        found: dict[str, int] = {}
        seen: set[str] = set()
        for path in sorted(lookup.glob(self._kept, "?" * 64)):
            with contextlib.suppress(FileNotFoundError):  # it has expired meanwhile
                names = set(path.read_text(errors="replace").split()) - seen
                seen |= names
                infos = ((self._blobs / name).stat() for name in names)
                found[f"sha256:{path.name}"] = sum(info.st_size for info in infos)
        return found

    def find_local_blob(self, digest: str) -> Path | None:
        """Return an undamaged file of this node with `digest`. Call it in a thread: it blocks."""
        paths = self.blob_path(digest), self._store.blob_path(digest)
        return next((path for path in paths if self._is_sound(path, digest)), None)

    async def fetch_image(self, name: Reference, source: ImageSource, now: float) -> int:
        """Fetch what is missing or corrupt of an image, sync it, and return its size in bytes.

        Raises DiskFull, Invalid, NotFound, Unavailable, OSError.
        """
        async with self._no_sweep():
            await run_in_thread_shielded(self._create_directories)
            parts = await image_descriptors(name, source)
            async with self._sweeping:
                self._fetching.append(parts)
            try:
                for part in parts:
                    fetch = partial(self._fetch, source, part)
                    await self._flights.run(part.digest, fetch, _silent)
                async with self._sweeping:  # two writers would use the same temporary file
                    await run_in_thread_shielded(self._note, name.digest, parts, now)
            finally:
                self._fetching.remove(parts)
        self.removed.discard(name.digest)
        return sum(part.size for part in parts)

    async def remove(self, digest: str) -> None:
        """Remove an image at once, because the disk needs its space. Raises OSError."""
        async with self._sweeping:
            busy = {_hex(part.digest) for parts in self._fetching for part in parts}
            self.removed.add(digest)
            await run_in_thread_shielded(self._remove, digest, busy)

    def _remove(self, digest: str, busy: set[str]) -> None:
        path = self._kept / _hex(digest)
        names = set(path.read_text(errors="replace").split())
        path.unlink()
        for name in (names - busy) & self._unlisted_blobs():
            (self._blobs / name).unlink()

    def _unlisted_blobs(self) -> set[str]:
        atomic_files.sync_directory(self._kept)  # no removed list may return without its files
        lists = (path.read_text(errors="replace") for path in self._kept.iterdir())
        return set(os.listdir(self._blobs)) - {name for text in lists for name in text.split()}

    async def remove_expired(self, needed: Collection[str], now: float) -> list[str]:
        """Remove the images that were long neither shared nor `needed`, and return their digests.

        Raises OSError.
        """
        if now - self._digests_since > _RECHECK_S:
            self._digests, self._digests_since = {}, now
        async with self._sweeping:
            if self._holding:  # the files of that image are not listed yet
                return []
            return await run_in_thread_shielded(self._expire, needed, now)

    async def clear(self) -> None:
        """Remove all copies, because the node has left its cluster."""
        await self._flights.close()
        await run_in_thread_shielded(remove_tree, self._directory)

    @contextlib.asynccontextmanager
    async def _no_sweep(self) -> AsyncIterator[None]:
        async with self._sweeping:
            self._holding += 1
        try:
            yield
        except BaseException:
            self._may_have_leftovers = True
            raise
        finally:
            self._holding -= 1

    def _create_directories(self) -> None:
        for directory in (self._directory, self._blobs, self._kept):
            if not lookup.is_dir(directory):
                with translate_disk_full(self._directory):
                    directory.mkdir(exist_ok=True)
                atomic_files.sync_directory(directory.parent)

    def _is_sound(self, path: Path, digest: str) -> bool:
        try:
            key = _file_key(path.stat())
            if self._digests.get(key) != digest and file_digest(path) != digest:
                return False
        except OSError:
            return False
        self._digests[key] = digest
        return True

    async def _fetch(self, source: ImageSource, part: Descriptor, report: Report) -> None:
        path = self.blob_path(part.digest)
        own = await read_in_thread(self.find_local_blob, part.digest)
        if own == path:
            return
        if own is None:
            await self._store.reserve.require(self._blobs, "this image", part.size)
        new = path.with_suffix(".new")
        await run_in_thread_shielded(lambda: new.unlink(missing_ok=True))
        await source.download_blob(part, new, report)
        await run_in_thread_shielded(self._adopt, new, part.digest)

    def _adopt(self, new: Path, digest: str) -> None:
        """Keep a file whose digest its source has checked."""
        with translate_disk_full(self._directory), new.open("rb") as file:
            os.fsync(file.fileno())
            self._digests[_file_key(os.fstat(file.fileno()))] = digest
            new.replace(self.blob_path(digest))
            atomic_files.sync_directory(self._blobs)

    def _note(self, digest: str, parts: list[Descriptor], now: float) -> None:
        path, text = self._kept / _hex(digest), " ".join(_hex(one.digest) for one in parts).encode()
        if not lookup.exists(path) or path.read_bytes() != text:
            with translate_disk_full(self._directory):
                atomic_files.replace(path, text)
        os.utime(path, (now, now))

    def _expire(self, needed: Collection[str], now: float) -> list[str]:
        if not self.has_images():
            return []
        oldest = now - (KEPT_ON_FULL_DISK_S if read_disk_space(self._kept).is_low else KEPT_S)
        gone = []
        for path in list(self._kept.iterdir()):
            if (digest := f"sha256:{path.name}") not in needed and path.stat().st_mtime < oldest:
                path.unlink()
                gone.append(digest)
        if gone or self._may_have_leftovers:
            for name in self._unlisted_blobs():
                (self._blobs / name).unlink()
            self._may_have_leftovers = False
        return gone


async def image_descriptors(name: Reference, source: ImageSource) -> list[Descriptor]:
    """Return all files of an image, each only once."""
    _, data = await source.manifest(name.digest)
    parts = [Descriptor(digest=name.digest, size=len(data))]
    found = [manifests.parse(data, name.familiar_name)]
    if isinstance(index := found[0], ManifestIndex):
        parts += index.manifests
        documents = [await source.manifest(one.digest) for one in index.manifests]
        found = [manifests.parse(data, name.familiar_name) for _, data in documents]
    for manifest in found:
        if not isinstance(manifest, Manifest):
            raise Invalid(f"the index of {name.familiar_name} points to another index")
        parts += [manifest.config, *manifest.layers]
    return list({part.digest: part for part in parts}.values())


def _file_key(info: os.stat_result) -> tuple[int, int, int, int]:
    return info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns


def _hex(digest: str) -> str:
    return digest.removeprefix("sha256:")


def _silent(_: object) -> None:
    """Nobody watches the progress of a manager's copy."""
