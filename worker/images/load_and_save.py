"""Makes images from tar streams (`load`, `import`, `commit`), and streams from images (`save`)."""

import datetime as dt
import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from typing import Any

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.docker.image_reference import Reference, from_repo_and_tag, parse
from common.errors import Invalid
from common.reason_codes import Reason
from worker.images.catalog import ImageCatalog, explain_missing_files
from worker.images.commit_change_flag import apply
from worker.images.store import archive_formats, tags
from worker.images.store import manifest as manifests
from worker.images.store.content_store import ContentStore, translate_disk_full
from worker.images.store.history import CommitInfo, append_layer
from worker.images.store.image import Image
from worker.images.store.index import Layer
from worker.images.store.ingest import ImageIngest
from worker.images.store.singleflight import Report


class ImageArchives:
    """Moves images into and out of the store without a registry."""

    def __init__(self, store: ContentStore, catalog: ImageCatalog, incoming: ImageIngest) -> None:
        self._store = store
        self._catalog = catalog
        self._incoming = incoming

    async def load(
        self,
        stream: AsyncIterator[bytes],
        progress: Report | None = None,
        aliases: Sequence[str] = (),
    ) -> list[str]:
        """Load the images in an archive. Return their names, or the ids of images without names.

        `aliases` need an archive of one image; see `ImageArchive.with_original_digests`. Raises
        Invalid, Unavailable, and NotFound if an image is only for other platforms.
        """
        async with self._incoming.pause_gc(pins=True):
            work = self._load(stream, progress or (lambda _: None), aliases)
            return await self._store.reserve.run(work, [self._store.directory], "this image")

    async def _load(
        self, stream: AsyncIterator[bytes], report: Report, aliases: Sequence[str]
    ) -> list[str]:
        loaded: list[str] = []
        with self._incoming.temporary_paths(2) as (path, expanded):
            await self._incoming.stream_to_file(stream, path)
            with translate_disk_full(self._store.directory):
                plain = await run_in_thread_shielded(
                    archive_formats.decompress_archive, path, expanded
                )
            archive = await read_in_thread(
                archive_formats.ImageArchive, plain, manifests.parse_platform()
            )
            with archive:
                images = await read_in_thread(archive.images)
                if aliases and len(images) != 1:
                    raise Invalid(
                        f"the archive has {len(images)} images instead of one",
                        reason=Reason.OTHER if images else Reason.ARCHIVE_INCOMPLETE,
                    )
                if aliases:
                    images = [
                        await read_in_thread(archive.with_original_digests, images[0], aliases)
                    ]
                for found in images:
                    loaded += await self._load_one(archive, found, report)
        return loaded

    async def _load_one(
        self,
        archive: archive_formats.ImageArchive,
        found: archive_formats.ArchivedImage,
        report: Report,
    ) -> list[str]:
        named = [parse(name) for name in found.names]
        what = found.names[0] if found.names else "the archive"
        config = manifests.parse_config(found.config, len(found.layers), what)
        layers = []
        for member, diff_id in zip(found.layers, config.rootfs.diff_ids, strict=True):
            report({"status": "Loading layer", "id": diff_id[7:19], "progressDetail": {}})
            layers.append(await self._load_layer(archive, member, diff_id))
        record = await self._incoming.add_config(found.config, layers)
        came = [
            await run_in_thread_shielded(self._store.put_blob, data) for data in found.documents
        ]
        record = msgspec.structs.replace(record, manifests=tuple(came), loaded=True)
        await self._catalog.add(record, [*named, *found.digests])
        self._catalog.publish_event(
            "load", record.id, {"name": found.names[0] if found.names else record.id}
        )
        return [name.familiar_name for name in named] or [record.id]

    async def _load_layer(
        self, archive: archive_formats.ImageArchive, member: str, diff_id: str
    ) -> Layer:
        known = self._known_layer(diff_id)
        if known is not None:
            return known
        with self._incoming.temporary_paths(1) as (path,):
            with translate_disk_full(self._store.directory):
                await run_in_thread_shielded(archive.extract, member, path)
            return await self._incoming.add_layer(path, diff_id)

    def _known_layer(self, diff_id: str) -> Layer | None:
        for record in self._store.index.images.values():
            for layer in record.layers:
                if layer.diff_id == diff_id and self._is_here(layer):
                    return layer
        return None

    def _is_here(self, layer: Layer) -> bool:
        has_blob = self._store.has_blob(layer.blob, layer.blob_size)
        return has_blob and self._store.has_layer(layer.diff_id)

    async def import_image(
        self,
        stream: AsyncIterator[bytes],
        repository: str,
        tag: str = "",
        message: str = "",
        changes: Sequence[str] = (),
        platform: str = "",
    ) -> str:
        """Create an image from a tar of a root file system, and return its id.

        An empty `platform` stands for this machine's platform. Raises Invalid, Unavailable.
        """
        made_for = manifests.parse_platform(platform)
        named = [from_repo_and_tag(repository, tag)] if repository else []
        settings = apply(changes)
        async with self._incoming.pause_gc(pins=True):
            with self._incoming.temporary_paths(1) as (path,):
                await self._incoming.stream_to_file(stream, path)
                layer = await self._incoming.add_layer(path)
            raw = _configuration(layer.diff_id, settings, message, made_for)
            record = await self._incoming.add_config(raw, [layer])
            await self._catalog.add(record, named)
        self._catalog.publish_event("import", record.id, {})
        return record.id

    async def commit(
        self,
        base: str,
        layer: AsyncIterator[bytes],
        settings: dict[str, Any],
        note: CommitInfo,
        named: Sequence[Reference] = (),
    ) -> str:
        """Create an image from `base` with one more layer and other settings, and return its id.

        Raises NotFound, Invalid, Unavailable.
        """
        async with self._incoming.pause_gc(pins=True):
            below = self._catalog.get_record(base)
            with self._incoming.temporary_paths(1) as (path,):
                await self._incoming.stream_to_file(layer, path)
                top = await self._incoming.add_layer(path)
            raw = append_layer(self._catalog.parsed_config(below).raw, settings, top.diff_id, note)
            record = await self._incoming.add_config(raw, [*below.layers, top])
            record = msgspec.structs.replace(record, parent=below.id)
            await self._catalog.add(record, named)
        self._catalog.publish_event("create", record.id, {"name": record.id})
        return record.id

    def images_to_save(self, ref: str) -> Iterator[Image]:
        """Return the images that `save` would write for `ref`. Raises NotFound, Invalid."""
        return (
            self._catalog.to_image(found.record)
            for found in tags.images_to_save(self._store.index, ref)
        )

    async def save(self, refs: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield an archive of images, which `load` and Docker can read.

        A repository without a tag stands for all its tags. Raises NotFound, Invalid, Unavailable.
        """
        chosen: dict[str, archive_formats.ImageToSave] = {}
        for found in (one for ref in refs for one in tags.images_to_save(self._store.index, ref)):
            image = chosen.setdefault(
                found.record.id, archive_formats.ImageToSave(record=found.record)
            )
            if found.key:
                name = parse(found.key)
                if name.tag:
                    image.tags.append(name)
                image.digests.extend(tags.repo_digests(self._store.index, found.record.id, name))
        for image_id in chosen:
            self._catalog.publish_event("save", image_id, {"name": image_id})
        # If an image is removed during the save, its files are deleted only after the save.
        async with self._incoming.pause_gc():
            chunks = archive_formats.save(self._store, chosen.values())
            with explain_missing_files():
                while (chunk := await run_in_thread_shielded(next, chunks, None)) is not None:
                    yield chunk


def _configuration(
    diff_id: str, settings: dict[str, Any], message: str, platform: manifests.Platform
) -> bytes:
    now = dt.datetime.now(dt.UTC).isoformat()
    configuration = {
        "architecture": platform.architecture,
        "os": platform.os,
        **({"variant": platform.variant} if platform.variant else {}),
        "created": now,
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        "history": [{"created": now, "comment": message or "Imported from -"}],
    }
    return json.dumps(configuration).encode()
