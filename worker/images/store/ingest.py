"""Adds the files of new images and build steps to the store."""

import contextlib
import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from worker.images.store import archive_formats, manifest
from worker.images.store.content_store import ContentStore, file_digest, translate_disk_full
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.layer_store import LayerStore

_SMALL = 16 * 1024  # a layer of this size, such as the proxy's empty one, may use the reserve


class ImageIngest:
    """Adds layers and configurations to the store.

    Call all methods except `collect_garbage` within `pause_gc`.
    """

    def __init__(self, store: ContentStore, layers: LayerStore) -> None:
        self._store = store
        self._layers = layers
        self.reserve = store.reserve

    @contextlib.asynccontextmanager
    async def pause_gc(self, *, pins: bool = False) -> AsyncIterator[None]:
        """Keep all files of the store while a new image is being added.

        At the end of the last such context, `collect_garbage` deletes unneeded files. For `pins`,
        see `ContentStore.pause_gc`.
        """
        try:
            with self._store.pause_gc(pins=pins):
                yield
        finally:
            await self.collect_garbage()

    def is_pinned(self, image_id: str) -> bool:
        """Whether a running build, pull or load has asked for this image."""
        return image_id in self._store.pinned

    async def collect_garbage(self, *, urgent: bool = False) -> None:
        """Delete files in the image store that no image and no build step needs.

        While an image is being added, all of them are kept, or if it is `urgent` the pinned ones.
        """
        # `collect_garbage` runs on the event loop, so no file gets a user while it is removed.
        self._store.collect_garbage(urgent=urgent)
        await run_in_thread_shielded(self._store.empty_trash)

    @contextlib.contextmanager
    def temporary_paths(self, count: int) -> Iterator[tuple[Path, ...]]:
        """Yield paths for temporary files, which are deleted at the end."""
        paths = tuple(self._store.temporary_path() for _ in range(count))
        try:
            yield paths
        finally:
            for path in paths:
                path.unlink(missing_ok=True)

    async def stream_to_file(self, stream: AsyncIterator[bytes], path: Path) -> None:
        """Write a stream to a file. Raises Unavailable if the disk is full."""
        with translate_disk_full(self._store.directory):
            opened = contextlib.ExitStack()
            try:
                out = await run_in_thread_shielded(lambda: opened.enter_context(path.open("wb")))
                async for chunk in stream:
                    await run_in_thread_shielded(out.write, chunk)
            finally:
                await run_in_thread_shielded(opened.close)

    @contextlib.asynccontextmanager
    async def staging_directory(self) -> AsyncIterator[Path]:
        """Yield a directory that `add_unpacked_layer` can move into the store.

        If the directory was not moved, it is deleted at the end.
        """
        path = self._store.temporary_path("layers")
        try:
            await run_in_thread_shielded(path.mkdir)
            yield path
        finally:
            await run_in_thread_shielded(shutil.rmtree, path, True)

    async def add_unpacked_layer(self, packed: Path, directory: Path, size: int) -> Layer:
        """Add the layer of the uncompressed tar `packed`, whose files are unpacked already.

        The unpacked files are in `directory`/fs, and have `size` bytes in total.
        """
        digest = await read_in_thread(file_digest, packed)
        length = (await read_in_thread(packed.stat)).st_size

        def move_to_store() -> None:
            self._store.commit_blob(packed, digest)
            self._store.commit_layer(directory, digest, size)

        with translate_disk_full(self._store.directory):
            await run_in_thread_shielded(move_to_store)
        return Layer(blob=digest, diff_id=digest, blob_size=length, media_type=manifest.OCI_LAYER)

    def find_layer(self, digest: str, size: int) -> Layer | None:
        """Return the layer of the uncompressed tar `digest`, if it is here packed and unpacked."""
        if not (self._store.has_blob(digest, size) and self._store.has_layer(digest)):
            return None
        return Layer(blob=digest, diff_id=digest, blob_size=size, media_type=manifest.OCI_LAYER)

    async def add_layer(self, path: Path, diff_id: str = "") -> Layer:
        """Add the layer in the file `path` to the store, and unpack it.

        Raises Unavailable. Raises Invalid if the layer is corrupt, or if its diff id is not the
        given one.
        """
        kind = await read_in_thread(manifest.layer_media_type, path)
        if not kind:  # the file has a compression that layers must not have
            with self.temporary_paths(1) as (plain,):
                with translate_disk_full(self._store.directory):
                    await run_in_thread_shielded(archive_formats.decompress_archive, path, plain)
                return await self.add_layer(plain, diff_id)
        digest = await read_in_thread(file_digest, path)
        size = (await read_in_thread(path.stat)).st_size
        if size > _SMALL and not (diff_id and self._store.has_layer(diff_id)):
            await self.reserve.require(self._store.directory, "this image", size)
        await run_in_thread_shielded(self._store.commit_blob, path, digest)
        blob = self._store.blob_path(digest)
        if not diff_id and kind == manifest.OCI_LAYER:
            diff_id = digest  # the file is not compressed, so both digests are equal
        if diff_id:
            await self._layers.ensure_unpacked(blob, diff_id, lambda _: None)
        else:
            diff_id = (await self._layers.unpack(blob)).diff_id
        return Layer(blob=digest, diff_id=diff_id, blob_size=size, media_type=kind)

    async def add_config(self, raw: bytes, layers: Sequence[Layer]) -> ImageRecord:
        """Store an image's configuration `raw` as a blob, and return the image's record."""
        image_id = await run_in_thread_shielded(self._store.put_blob, raw)
        sizes = [self._store.layer_size(layer.diff_id) for layer in layers]
        return ImageRecord(id=image_id, layers=tuple(layers), size=sum(sizes))
