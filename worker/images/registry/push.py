"""Pushes images: first the layers, several at a time, then the configuration and the manifest."""

import asyncio
import contextlib
import hashlib
from pathlib import Path
from typing import Any

import msgspec

from common.asyncio_tasks import gather_or_cancel, read_in_thread, run_in_thread_shielded
from common.docker.image_reference import Reference, parse
from common.errors import Invalid
from worker.images.registry.blob_upload import RepositoryUploader
from worker.images.store import manifest as manifests
from worker.images.store.archive_formats import build_manifest
from worker.images.store.content_store import ContentStore, translate_disk_full
from worker.images.store.index import ImageRecord, Layer, StoreIndex
from worker.images.store.manifest import Descriptor, Manifest
from worker.images.store.multi_platform import read_index
from worker.images.store.singleflight import Report, SingleFlight
from worker.images.tar.gzip_codec import compressor

_UPLOADS = 5  # simultaneous uploads, for all pushes together
_CHUNK = 1024 * 1024


class Pusher:
    """Pushes images from the store to registries."""

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._flights: SingleFlight[Layer] = SingleFlight()
        self._slots = asyncio.Semaphore(_UPLOADS)

    async def compress_layers(self, record: ImageRecord, report: Report) -> ImageRecord:
        """Return the image with compressed layers, as needed for a push.

        Layers stay uncompressed if the image was pulled or pushed with a manifest that lists them
        uncompressed. Call it within `ContentStore.pause_gc`.
        """
        if await read_in_thread(self._manifest, record) is not None:
            return record
        layers = [await self._packed(layer, report) for layer in record.layers]
        return msgspec.structs.replace(record, layers=tuple(layers))

    async def push_index(
        self, upload: RepositoryUploader, reference: Reference, record: ImageRecord, report: Report
    ) -> str:
        """Push the images for all platforms, and an index of them as `reference`.

        Returns the digest of the index. If the image has no index, or if some images of the index
        are missing here, pushes nothing and returns "".
        """
        found = await read_in_thread(read_index, self._store, record, reference.full_name)
        if found is None:
            return ""
        data, images = found
        for member, digest in images:
            await self.push(upload, reference, member, report, digest)
        kind = (
            msgspec.json.decode(data, type=manifests.ManifestIndex).media_type
            or manifests.OCI_INDEX
        )
        await upload.upload_manifest(data, kind, reference.tag)
        digest, size = f"sha256:{hashlib.sha256(data).hexdigest()}", len(data)
        report({"status": f"{reference.tag}: digest: {digest} size: {size}"})
        aux = {"Tag": reference.tag, "Digest": digest, "Size": size}
        report({"progressDetail": {}, "aux": aux})
        return digest

    async def push(
        self,
        upload: RepositoryUploader,
        reference: Reference,
        record: ImageRecord,
        report: Report,
        target: str = "",
    ) -> tuple[ImageRecord, str]:
        """Push one image. Return its new record, and the digest of its manifest.

        A pulled image is pushed with its original manifest, so its digest stays the same. If the
        image is pushed for an index, `target` is the digest of the image's manifest. The manifest
        is then pushed without the tag, because the tag is for the index.

        Call this method within `ContentStore.pause_gc`. Raises FileNotFoundError if a blob is
        missing or corrupt.
        """
        data = await read_in_thread(self._wanted_manifest, record, target)
        manifest = manifests.parse(data, reference.familiar_name)
        assert isinstance(manifest, Manifest)
        diff_ids = {layer.blob: layer.diff_id for layer in record.layers}
        await gather_or_cancel(
            self._layer(upload, reference, one, diff_ids.get(one.digest, one.digest), report)
            for one in {one.digest: one for one in manifest.layers}.values()
        )
        if not await upload.has_blob(manifest.config.digest):
            config = self._store.blob_path(manifest.config.digest)
            await run_in_thread_shielded(self._store.verify_blob, manifest.config.digest)
            await upload.upload_blob(manifest.config, config, "", lambda _: None)
        kind = manifest.media_type or manifests.OCI_MANIFEST
        await upload.upload_manifest(data, kind, target or reference.tag)
        digest = await run_in_thread_shielded(self._store.put_blob, data)
        if target:
            return record, digest
        size = len(data)
        report({"status": f"{reference.tag}: digest: {digest} size: {size}"})
        aux = {"Tag": reference.tag, "Digest": digest, "Size": size}
        report({"progressDetail": {}, "aux": aux})
        return msgspec.structs.replace(record, manifests=(*record.manifests, digest)), digest

    async def close(self) -> None:
        await self._flights.close()

    def _wanted_manifest(self, record: ImageRecord, digest: str) -> bytes:
        """Return the manifest `digest`. If this is "", return any manifest of the image."""
        if digest:
            return self._store.read_blob(digest)
        return self._manifest(record) or build_manifest(self._store, record)

    def _manifest(self, record: ImageRecord) -> bytes | None:
        """Return a known manifest that lists the image's current layers, or None."""
        blobs = [layer.blob for layer in record.layers]
        for digest in record.manifests:
            with contextlib.suppress(FileNotFoundError, Invalid):
                data = self._store.read_blob(digest)
                found = manifests.parse(data, digest)
                if isinstance(found, Manifest) and [one.digest for one in found.layers] == blobs:
                    return data
        return None

    async def _layer(
        self,
        upload: RepositoryUploader,
        reference: Reference,
        descriptor: Descriptor,
        diff_id: str,
        report: Report,
    ) -> None:
        def tell(item: dict[str, Any]) -> None:
            report({"progressDetail": {}, **item, "id": diff_id[7:19]})

        tell({"status": "Preparing"})
        async with self._slots:
            if await upload.has_blob(descriptor.digest):
                tell({"status": "Layer already exists"})
                return
            source = find_repository_with_blob(self._store.index, reference, descriptor.digest)
            path = self._store.blob_path(descriptor.digest)
            await run_in_thread_shielded(self._store.verify_blob, descriptor.digest)
            sent = await upload.upload_blob(descriptor, path, source, tell)
            tell({"status": "Pushed" if sent else f"Mounted from {source}"})

    async def _packed(self, layer: Layer, report: Report) -> Layer:
        """Return a compressed version of a layer. Loaded and committed layers may be plain tars."""
        if not layer.media_type.endswith(".tar"):
            return layer
        for record in self._store.index.images.values():
            for other in record.layers:
                if (
                    other.diff_id == layer.diff_id
                    and not other.media_type.endswith(".tar")
                    and self._store.has_blob(other.blob, other.blob_size)
                ):
                    return other

        async def work(_: Report) -> Layer:
            temporary = self._store.temporary_path()
            try:
                return await run_in_thread_shielded(self._compress, layer, temporary)
            finally:
                temporary.unlink(missing_ok=True)

        report({"status": "Compressing", "progressDetail": {}, "id": layer.diff_id[7:19]})
        return await self._flights.run(layer.blob, work, report)

    def _compress(self, layer: Layer, temporary: Path) -> Layer:
        """Compress a layer. The gzip file contains no time and no name."""
        self._store.verify_blob(layer.blob)
        engine = compressor()
        total, size = hashlib.sha256(), 0
        with (
            translate_disk_full(self._store.directory),
            self._store.blob_path(layer.blob).open("rb") as plain,
            temporary.open("wb") as out,
        ):
            while True:
                chunk = plain.read(_CHUNK)
                packed = engine.compress(chunk) if chunk else engine.flush()
                total.update(packed)
                size += out.write(packed)
                if not chunk:
                    break
        digest = f"sha256:{total.hexdigest()}"
        self._store.commit_blob(temporary, digest)
        return Layer(
            blob=digest,
            diff_id=layer.diff_id,
            blob_size=size,
            media_type=f"{manifests.OCI_LAYER}+gzip",
        )


def find_repository_with_blob(index: StoreIndex, reference: Reference, blob: str) -> str:
    """Return another repository with this blob in the same registry, or "" if none is known."""
    holders = {
        image
        for image, record in index.images.items()
        if any(layer.blob == blob for layer in record.layers)
    }
    for key, image in index.digests.items():
        known = parse(key)
        if image in holders and known.host == reference.host and known.path != reference.path:
            return known.path
    return ""
