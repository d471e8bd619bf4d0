"""Combines images of one build for several platforms under one name, with an index."""

import contextlib
import json
from collections.abc import Sequence

import msgspec

from worker.images.store import manifest as manifests
from worker.images.store.archive_formats import build_manifest
from worker.images.store.content_store import ContentStore
from worker.images.store.index import ImageRecord
from worker.images.store.manifest import Descriptor, Manifest, ManifestIndex, parse_config


def write_index(
    store: ContentStore, records: Sequence[ImageRecord]
) -> tuple[list[tuple[ImageRecord, str]], str]:
    """Write a manifest for each of `records`, and an index of these manifests.

    Returns the records with the digests of their manifests, and the digest of the index. The image
    that suits this machine best comes first. Call this function in a thread: it blocks.
    """
    joined = list[tuple[bool, int, int, ImageRecord, str]]()
    entries = list[dict[str, object]]()
    for record in records:
        data = build_manifest(store, record)
        digest = store.put_blob(data)
        platform = parse_config(store.read_blob(record.id), len(record.layers), record.id).platform
        told = {name: value for name, value in msgspec.to_builtins(platform).items() if value}
        kind = {"mediaType": manifests.OCI_MANIFEST, "digest": digest, "size": len(data)}
        entries.append({**kind, "platform": told})
        rank = platform.match_rank(manifests.parse_platform())
        joined.append((rank is None, rank or 0, len(joined), record, digest))
    head = {"schemaVersion": 2, "mediaType": manifests.OCI_INDEX}
    index = store.put_blob(json.dumps({**head, "manifests": entries}).encode())
    found = list[tuple[ImageRecord, str]]()
    for *_, record, digest in sorted(joined, key=lambda one: one[:3]):
        more = (digest, index) if not found else (digest,)
        changed = msgspec.structs.replace(record, manifests=(*record.manifests, *more))
        found.append((changed, digest))
    return found, index


def read_index(
    store: ContentStore, record: ImageRecord, key: str
) -> tuple[bytes, list[tuple[ImageRecord, str]]] | None:
    """Return the index of the image `record` under the name `key`, and all images of this index.

    Each image comes with the digest of its manifest. Returns None if `record` has no index of
    several images, or if some of these are missing here. Call this function in a thread: it blocks.
    """
    built = store.index.built.get(key)
    for digest in (one for one in reversed(record.manifests) if built in (None, one)):
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, RecursionError):
            data = store.read_blob(digest)
            entries = msgspec.json.decode(data, type=ManifestIndex).manifests
            found = [_member(store, entry) for entry in entries]
            if len(found) > 1 and None not in found:
                return data, [one for one in found if one is not None]
    return None


def _member(store: ContentStore, entry: Descriptor) -> tuple[ImageRecord, str] | None:
    manifest = msgspec.json.decode(store.read_blob(entry.digest), type=Manifest)
    record = store.index.images.get(manifest.config.digest)
    return (record, entry.digest) if record is not None else None
