"""Rebuilds the index of images from the files in the store.

Call `rebuild_index` in a thread: it blocks.

The configuration of each image is a blob, and lists the diff ids of the image's layers. Manifests,
the rest of the old index and the build cache show which blob belongs to which layer. If this is not
enough, the other blobs are decompressed to find their diff ids. The names of images are only in the
rest of the old index.
"""

import contextlib
import hashlib
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from common.docker.image_reference import is_digest, parse
from common.errors import Invalid
from worker.images.store import manifest as manifests
from worker.images.store.index import ImageRecord, Layer, StoreIndex
from worker.images.store.manifest import ImageConfig, Manifest
from worker.images.tar.tar_reader import decompress_stream

_OBJECT = re.compile(rb"\{[^{}]*\}")  # a JSON object without inner objects, such as a layer
_NAME = re.compile(r'"([^"\\]+)":"(sha256:[0-9a-f]{64})"')

log = logging.getLogger(__name__)


class ContentStoreReader(Protocol):
    """The blobs and unpacked layers to search. `ContentStore` implements this interface."""

    @property
    def directory(self) -> Path: ...
    def blob_path(self, digest: str) -> Path: ...
    def has_blob(self, digest: str, size: int = -1) -> bool: ...
    def has_layer(self, diff_id: str) -> bool: ...
    def layer_size(self, diff_id: str) -> int: ...


def rebuild_index(content: ContentStoreReader, texts: Sequence[bytes]) -> StoreIndex:
    """Return an index of all images whose layers exist, packed or unpacked.

    `texts` are the contents of the old index files, which may be corrupt.
    """
    found, configs = _documents(content)
    known = _known_layers(content, [*texts, *_steps(content)], found, configs)
    images = {}
    for image, config in configs.items():
        layers = [known[one] for one in config.rootfs.diff_ids if one in known]
        if len(layers) == len(config.rootfs.diff_ids):
            came = tuple(one for one, manifest in found.items() if manifest.config.digest == image)
            size = sum(content.layer_size(layer.diff_id) for layer in layers)
            # An image with a manifest may have come with a login, so its registry is asked again.
            images[image] = ImageRecord(
                id=image, layers=(*layers,), manifests=came, size=size, users=() if came else None
            )
    names = {name: image for text in texts for name, image in _names(text) if image in images}
    return StoreIndex(
        images=images,
        tags={name: image for name, image in names.items() if "@" not in name},
        digests={name: image for name, image in names.items() if "@" in name},
    )


def _known_layers(
    content: ContentStoreReader,
    texts: Iterable[bytes],
    found: Mapping[str, Manifest],
    configs: Mapping[str, ImageConfig],
) -> dict[str, Layer]:
    """Return the layers whose blob or unpacked directory exists, by diff id."""

    def has_blob(layer: Layer) -> bool:
        return content.has_blob(layer.blob, layer.blob_size)

    told = [layer for text in texts for layer in _layers(text)]
    for manifest in found.values():
        if (config := configs.get(manifest.config.digest)) is not None:
            pairs = zip(manifest.layers, config.rootfs.diff_ids, strict=False)
            told += [_layer(descriptor, diff_id) for descriptor, diff_id in pairs]
    here = [layer for layer in told if has_blob(layer) or content.has_layer(layer.diff_id)]
    # a layer with a blob replaces a layer without a blob
    known = {layer.diff_id: layer for layer in sorted(here, key=has_blob)}
    wanted = {diff_id for config in configs.values() for diff_id in config.rootfs.diff_ids}
    if not wanted <= known.keys():
        used = {layer.blob for layer in known.values()} | found.keys() | configs.keys()
        for layer in _unpacked(content, _blobs(content) - used):
            known.setdefault(layer.diff_id, layer)
    return known


def _steps(content: ContentStoreReader) -> Iterator[bytes]:
    for path in (content.directory / "steps").glob("*"):
        with contextlib.suppress(OSError):
            yield path.read_bytes()


def _blobs(content: ContentStoreReader) -> set[str]:
    digests = {f"sha256:{path.name}" for path in (content.directory / "blobs" / "sha256").iterdir()}
    return set(filter(is_digest, digests))


def _documents(
    content: ContentStoreReader,
) -> tuple[Mapping[str, Manifest], Mapping[str, ImageConfig]]:
    """Return the manifests and configurations among the blobs, without corrupt ones."""
    found, configs = {}, {}
    for digest in sorted(_blobs(content)):
        try:
            data = _text(content.blob_path(digest))
        except OSError as error:
            log.warning(
                "cannot read %s (%s): its image is not found", content.blob_path(digest), error
            )
            continue
        if f"sha256:{hashlib.sha256(data).hexdigest()}" == digest:
            with contextlib.suppress(Invalid):
                configs[digest] = manifests.parse_config(data, None, digest)
            with contextlib.suppress(Invalid):
                parsed = manifests.parse(data, digest)
                if isinstance(parsed, Manifest):
                    found[digest] = parsed
    return found, configs


def _text(path: Path) -> bytes:
    """Return the contents of a file, or b"" if it is too large or does not look like JSON."""
    with path.open("rb") as file:
        head = file.read(100)
        if head.lstrip().startswith(b"{") and path.stat().st_size <= manifests.MAX_CONFIG:
            return head + file.read()
    return b""


def _layers(text: bytes) -> Iterator[Layer]:
    """Yield the layers that a corrupt JSON text still describes."""
    for part in _OBJECT.findall(text):
        with contextlib.suppress(msgspec.DecodeError):
            layer = msgspec.json.decode(part, type=Layer)
            if is_digest(layer.blob) and is_digest(layer.diff_id):
                yield layer


def _layer(descriptor: manifests.Descriptor, diff_id: str) -> Layer:
    return Layer(
        blob=descriptor.digest,
        diff_id=diff_id,
        blob_size=descriptor.size,
        media_type=descriptor.media_type,
    )


def _unpacked(content: ContentStoreReader, digests: Iterable[str]) -> Iterator[Layer]:
    """Yield the layers in these blobs. Each blob is decompressed to find its diff id."""
    for digest in sorted(digests):
        path = content.blob_path(digest)
        total = hashlib.sha256()
        with contextlib.suppress(OSError, Invalid), path.open("rb") as file:
            for chunk in decompress_stream(file):
                total.update(chunk)
            yield Layer(
                blob=digest,
                diff_id=f"sha256:{total.hexdigest()}",
                blob_size=path.stat().st_size,
                media_type=manifests.layer_media_type(path),
            )


def _names(text: bytes) -> Iterator[tuple[str, str]]:
    """Yield the names that a corrupt index still has, each with its image."""
    for name, image in _NAME.findall(text.decode("ascii", "replace")):
        with contextlib.suppress(Invalid):
            if parse(name).full_name == name:  # otherwise, it is a JSON field, such as `blob`
                yield name, image
