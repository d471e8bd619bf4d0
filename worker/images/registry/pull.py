"""Pulls images: first the manifest and configuration, then the layers, several at a time."""

import asyncio
import contextlib
import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from common.asyncio_tasks import gather_or_cancel, read_in_thread, run_in_thread_shielded
from common.docker.image_reference import Reference
from common.errors import Invalid, ShoalError, Unavailable
from worker.images.registry.peer_layer_fetcher import LayerPeers
from worker.images.registry.peer_layer_server import PeerLayerServer
from worker.images.registry.repository import ImageSource
from worker.images.store import manifest as manifests
from worker.images.store.content_store import ContentStore, DiskFull
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.layer_store import LayerStore
from worker.images.store.manifest import Descriptor, Manifest, ManifestIndex, Platform
from worker.images.store.singleflight import Report, SingleFlight

_DOWNLOADS = 4  # simultaneous downloads from registries, for all pulls together
_UNPACKED = 3  # a compressed layer unpacks to about this many times its size


class PullResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a pull: the image, and the digest to which its name referred.

    `new`: whether this node did not have the image before.
    """

    record: ImageRecord
    digest: str
    new: bool


class _ResolvedName(NamedTuple):
    """The registry's answer about an image name.

    `digest`: digest of the manifest or index to which the name refers. `manifest`: the manifest for
    the wanted platform. `documents`: the original bytes of this manifest, and of the index if there
    is one.
    """

    digest: str
    manifest: Manifest
    documents: list[bytes]


class Puller:
    """Pulls images from registries into the store."""

    def __init__(
        self, store: ContentStore, layers: LayerStore, shared: Callable[[str], Path]
    ) -> None:
        self._store = store
        self._layers = layers
        self._shared = shared
        self._flights: SingleFlight[None] = SingleFlight()
        self._slots = asyncio.Semaphore(_DOWNLOADS)
        self.offers = PeerLayerServer(store, self._flights, shared)

    async def pull(
        self,
        repository: ImageSource,
        reference: Reference,
        wanted: Platform,
        report: Report,
        peers: LayerPeers | None = None,
        *,
        is_for_task: bool,
    ) -> PullResult:
        """Pull an image into the store. The caller adds it to the index.

        Call it within `ContentStore.pause_gc`. Layers are downloaded from other nodes (`peers`) if
        possible.
        """
        told = await self._manifest(repository, reference, wanted)
        manifest = told.manifest
        report({"status": f"Pulling from {reference.path}", "id": reference.digest_or_tag})
        raw = await self._config(repository, manifest, self._is_known(reference, told.digest))
        config = manifests.parse_config(raw, len(manifest.layers), reference.familiar_name)
        pairs = list(zip(manifest.layers, config.rootfs.diff_ids, strict=True))

        async def fetch_layers() -> None:
            await gather_or_cancel(
                self._layer(repository, peers, *pair, report) for pair in _unique(pairs)
            )

        reserve = self._store.reserve.for_task() if is_for_task else self._store.reserve
        directory = self._store.directory
        what = f"image {reference.familiar_name}"
        try:
            least, likely = await read_in_thread(self._needed_bytes, _unique(pairs))
            if least:
                await reserve.require(directory, what, least, likely)
                await reserve.run(fetch_layers(), [directory], what)
                await reserve.require(directory, what)  # it may have unpacked to much more
            else:
                await fetch_layers()
        except DiskFull:
            self._delete_partial_layers(manifest.layers)
            raise
        came = [await run_in_thread_shielded(self._store.put_blob, data) for data in told.documents]
        await run_in_thread_shielded(self._store.put_blob, raw)
        new = manifest.config.digest not in self._store.index.images
        record = await read_in_thread(self._record, manifest, came, pairs)
        return PullResult(record=record, digest=told.digest, new=new)

    async def close(self) -> None:
        await self._flights.close()

    async def _manifest(
        self, repository: ImageSource, reference: Reference, wanted: Platform
    ) -> _ResolvedName:
        digest, data = await self._named(repository, reference)
        documents, found = [data], manifests.parse(data, reference.familiar_name)
        if isinstance(found, ManifestIndex):
            chosen = manifests.select_manifest(found, wanted, reference.familiar_name).digest
            is_known = self._is_known(reference, digest)
            data = await read_in_thread(self._stored_manifest, chosen) if is_known else b""
            if not data:
                _, data = await repository.manifest(chosen)
            documents, found = [data, *documents], manifests.parse(data, reference.familiar_name)
        if isinstance(found, ManifestIndex):
            raise Invalid(f"the index of {reference.familiar_name} points to another index")
        return _ResolvedName(digest, found, documents)

    async def _named(self, repository: ImageSource, reference: Reference) -> tuple[str, bytes]:
        """Return the digest and the contents of the manifest or index to which a name refers.

        Some registries limit the number of manifests that they send. So if an image of this
        repository exists here, only the digest is requested first.
        """
        known = f"{reference.repository}@"
        if any(name.startswith(known) for name in self._store.index.digests):
            digest = await repository.resolve_digest(reference.digest_or_tag)
            is_known = self._is_known(reference, digest)
            if is_known and (data := await read_in_thread(self._stored_manifest, digest)):
                return digest, data
        return await repository.manifest(reference.digest_or_tag)

    def _is_known(self, reference: Reference, digest: str) -> bool:
        """Whether this repository has had the image `digest` before.

        Only then may stored documents stand in for its own. Otherwise, a registry could get any
        image of this node under its name, by naming a digest whose content it does not have.
        """
        return f"{reference.repository}@{digest}" in self._store.index.digests

    def _stored_manifest(self, digest: str) -> bytes:
        """Return a manifest from the local store, or b"" if the store does not have it.

        Call it in a thread: it blocks.
        """
        try:
            return self._store.read_blob(digest)
        except OSError:
            return b""

    def _needed_bytes(self, pairs: Sequence[tuple[Descriptor, str]]) -> tuple[int, int]:
        """Return the space that the missing layers take at least, and probably. It blocks."""
        downloads = least_unpacked = likely_unpacked = 0
        for blob, diff_id in pairs:
            is_shared_here = self._shared(blob.digest).exists()  # such a file is only linked
            if not (self._store.has_blob(blob.digest, blob.size) or is_shared_here):
                downloads += blob.size
                with contextlib.suppress(FileNotFoundError):
                    downloads -= self._store.partial_blob_path(blob.digest).stat().st_size
            if not self._store.has_layer(diff_id):
                least_unpacked += blob.size
                likely_unpacked += blob.size if blob.digest == diff_id else _UNPACKED * blob.size
        return downloads + least_unpacked, downloads + likely_unpacked

    def _delete_partial_layers(self, layers: Sequence[Descriptor]) -> None:
        """Delete the partly downloaded layers, because the disk is full.

        Layers that another pull still downloads are kept.
        """
        for descriptor in layers:
            if descriptor.digest not in self._flights:
                self._store.partial_blob_path(descriptor.digest).unlink(missing_ok=True)

    async def _config(self, repository: ImageSource, manifest: Manifest, is_known: bool) -> bytes:
        if is_known:
            with contextlib.suppress(OSError):
                return await read_in_thread(self._store.read_blob, manifest.config.digest)
        return await repository.read_blob(manifest.config)

    async def _layer(
        self,
        repository: ImageSource,
        peers: LayerPeers | None,
        descriptor: Descriptor,
        diff_id: str,
        report: Report,
    ) -> None:
        def tell(item: dict[str, Any]) -> None:
            report({**item, "id": descriptor.digest[7:19]})

        has_blob = self._store.has_blob(descriptor.digest, descriptor.size)
        if has_blob and self._layers.is_unpacked(descriptor.digest, diff_id):
            tell({"status": "Already exists"})
            return
        tell({"status": "Pulling fs layer"})

        async def download(tell_all: Report) -> None:
            await self._download(repository, peers, descriptor, tell_all)

        if not has_blob:
            is_joining = descriptor.digest in self._flights
            try:
                await self._flights.run(descriptor.digest, download, tell)
            except ShoalError as error:
                if not is_joining or isinstance(error, DiskFull):
                    raise
                # The pull that began the download may have had another registry or login.
                await self._flights.run(descriptor.digest, download, tell)
        blob = self._store.blob_path(descriptor.digest)
        try:
            await self._layers.ensure_unpacked(blob, diff_id, tell)
        except DiskFull:
            raise
        except (Invalid, Unavailable):
            if not await run_in_thread_shielded(self._is_damaged, descriptor.digest):
                raise
            await self._flights.run(descriptor.digest, download, tell)
            await self._layers.ensure_unpacked(blob, diff_id, tell)
        tell({"status": "Pull complete"})

    def _is_damaged(self, digest: str) -> bool:
        """Whether a blob is corrupt or missing, or the disk cannot read it.

        A corrupt file is renamed.
        """
        try:
            self._store.verify_blob(digest)
        except OSError as error:
            return error.errno in (errno.ENOENT, errno.EIO)
        return False

    async def _download(
        self,
        repository: ImageSource,
        peers: LayerPeers | None,
        descriptor: Descriptor,
        tell: Report,
    ) -> None:
        partial = self._store.partial_blob_path(descriptor.digest)
        if peers is None or not await peers.fetch_layer(descriptor, partial, tell):
            async with self._slots:
                await repository.download_blob(descriptor, partial, tell)
        await run_in_thread_shielded(self._store.commit_blob, partial, descriptor.digest)
        tell({"status": "Download complete"})

    def _record(
        self, manifest: Manifest, came: Sequence[str], pairs: list[tuple[Descriptor, str]]
    ) -> ImageRecord:
        layers = tuple(
            Layer(
                blob=descriptor.digest,
                diff_id=diff_id,
                blob_size=descriptor.size,
                media_type=descriptor.media_type,
            )
            for descriptor, diff_id in pairs
        )
        size = sum(self._store.layer_size(layer.diff_id) for layer in layers)
        return ImageRecord(
            id=manifest.config.digest, layers=layers, manifests=tuple(came), size=size
        )


def _unique(pairs: list[tuple[Descriptor, str]]) -> list[tuple[Descriptor, str]]:
    return list({(blob.digest, diff): (blob, diff) for blob, diff in pairs}.values())
