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
from worker.images.registry.blob_upload import Upload
from worker.images.store import manifest as manifests
from worker.images.store.archives import manifest_of
from worker.images.store.content_store import Store, full_disk
from worker.images.store.index import Index, Layer, Record
from worker.images.store.manifest import Descriptor, Manifest
from worker.images.store.several_platforms import members
from worker.images.store.singleflight import Report, SingleFlight
from worker.images.tar.gzip_codec import compressor

_UPLOADS = 5  # simultaneous uploads, for all pushes together
_CHUNK = 1024 * 1024


class Pusher:
    """Pushes images from the store to registries."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._flights: SingleFlight[Layer] = SingleFlight()
        self._slots = asyncio.Semaphore(_UPLOADS)

    async def packed(self, record: Record, report: Report) -> Record:
        """Return the image with compressed layers, as needed for a push.

        Layers stay uncompressed if the image was pulled or pushed with a manifest that lists them
        uncompressed. Call it within `Store.busy`.
        """
        if await read_in_thread(self._manifest, record) is not None:
            return record
        layers = [await self._packed(layer, report) for layer in record.layers]
        return msgspec.structs.replace(record, layers=tuple(layers))

    async def push_index(
        self, upload: Upload, reference: Reference, record: Record, report: Report
    ) -> str:
        """Push the images for all platforms, and an index of them as `reference`.

        Returns the digest of the index. If the image has no index, or if some images of the index
        are missing here, pushes nothing and returns "".
        """
        found = await read_in_thread(members, self._store, record, reference.key)
        if found is None:
            return ""
        data, images = found
        for member, digest in images:
            await self.push(upload, reference, member, report, digest)
        kind = msgspec.json.decode(data, type=manifests.Index).media_type or manifests.OCI_INDEX
        await upload.manifest(data, kind, reference.tag)
        digest, size = f"sha256:{hashlib.sha256(data).hexdigest()}", len(data)
        report({"status": f"{reference.tag}: digest: {digest} size: {size}"})
        aux = {"Tag": reference.tag, "Digest": digest, "Size": size}
        report({"progressDetail": {}, "aux": aux})
        return digest

    async def push(
        self,
        upload: Upload,
        reference: Reference,
        record: Record,
        report: Report,
        target: str = "",
    ) -> tuple[Record, str]:
        """Push one image. Return its new record, and the digest of its manifest.

        A pulled image is pushed with its original manifest, so its digest stays the same. If the
        image is pushed for an index, `target` is the digest of the image's manifest. The manifest
        is then pushed without the tag, because the tag is for the index.

        Call this method within `Store.busy`. Raises FileNotFoundError if a blob is missing or
        corrupt.
        """
        data = await read_in_thread(self._wanted_manifest, record, target)
        manifest = manifests.parse(data, reference.familiar)
        assert isinstance(manifest, Manifest)
        diff_ids = {layer.blob: layer.diff_id for layer in record.layers}
        await gather_or_cancel(
            self._layer(upload, reference, one, diff_ids.get(one.digest, one.digest), report)
            for one in {one.digest: one for one in manifest.layers}.values()
        )
        if not await upload.has(manifest.config.digest):
            config = self._store.blob(manifest.config.digest)
            await run_in_thread_shielded(self._store.check, manifest.config.digest)
            await upload.blob(manifest.config, config, "", lambda _: None)
        kind = manifest.media_type or manifests.OCI_MANIFEST
        await upload.manifest(data, kind, target or reference.tag)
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

    def _wanted_manifest(self, record: Record, digest: str) -> bytes:
        """Return the manifest `digest`. If this is "", return any manifest of the image."""
        if digest:
            return self._store.read_blob(digest)
        return self._manifest(record) or manifest_of(self._store, record)

    def _manifest(self, record: Record) -> bytes | None:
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
        upload: Upload,
        reference: Reference,
        descriptor: Descriptor,
        diff_id: str,
        report: Report,
    ) -> None:
        def tell(item: dict[str, Any]) -> None:
            report({"progressDetail": {}, **item, "id": diff_id[7:19]})

        tell({"status": "Preparing"})
        async with self._slots:
            if await upload.has(descriptor.digest):
                tell({"status": "Layer already exists"})
                return
            source = repository_with(self._store.index, reference, descriptor.digest)
            path = self._store.blob(descriptor.digest)
            await run_in_thread_shielded(self._store.check, descriptor.digest)
            sent = await upload.blob(descriptor, path, source, tell)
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
            temporary = self._store.temporary()
            try:
                return await run_in_thread_shielded(self._compress, layer, temporary)
            finally:
                temporary.unlink(missing_ok=True)

        report({"status": "Compressing", "progressDetail": {}, "id": layer.diff_id[7:19]})
        return await self._flights.run(layer.blob, work, report)

    def _compress(self, layer: Layer, temporary: Path) -> Layer:
        """Compress a layer. The gzip file contains no time and no name."""
        self._store.check(layer.blob)
        engine = compressor()
        total, size = hashlib.sha256(), 0
        with (
            full_disk(self._store.directory),
            self._store.blob(layer.blob).open("rb") as plain,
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
        self._store.adopt(temporary, digest)
        return Layer(
            blob=digest,
            diff_id=layer.diff_id,
            blob_size=size,
            media_type=f"{manifests.OCI_LAYER}+gzip",
        )


def repository_with(index: Index, reference: Reference, blob: str) -> str:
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
