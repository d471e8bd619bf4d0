"""Reads and writes archives of images, in the formats of `docker save` and of OCI layouts.

Call the functions in a thread: they block.
"""

import contextlib
import hashlib
import json
import os
import tarfile
import urllib.parse
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec

from common.docker.image_reference import Reference, is_digest, parse
from common.errors import Invalid
from common.reason_codes import Reason
from worker.images.store import manifest as manifests
from worker.images.store.content_store import ContentStore
from worker.images.store.index import ImageRecord
from worker.images.store.manifest import Descriptor, Manifest, ManifestIndex, Platform
from worker.images.tar.tar_reader import (
    MAGIC_SIZE,
    SafeTarInfo,
    decompress_stream,
    detect_compression,
    max_unpacked_bytes,
)

_CHUNK = 1024 * 1024
_MAX_MEMBERS = 20_000
_DIGESTS = "shoal.digests"  # annotation for an image's names of the form NAME@DIGEST
_NAME, _REF_NAME = "io.containerd.image.name", "org.opencontainers.image.ref.name"
# containerd notes the repositories from which an image was pulled, or to which it was pushed. The
# annotation's name ends with the registry's host, without its port.
_SOURCE = "containerd.io/distribution.source."


class ArchivedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in an archive: its configuration, its layers as paths in the archive, and its names.

    `digests` are the image's names of the form NAME@DIGEST. `documents` are the manifests and
    indexes that prove these names.
    """

    config: bytes
    layers: list[str]
    names: list[str]
    digests: tuple[Reference, ...] = ()
    documents: tuple[bytes, ...] = ()


class ImageToSave(msgspec.Struct, frozen=True, kw_only=True):
    """An image to save, with its names: `tags` (NAME:TAG) and `digests` (NAME@DIGEST)."""

    record: ImageRecord
    tags: list[Reference] = []
    digests: list[Reference] = []


class _Entry(msgspec.Struct, frozen=True, rename="pascal"):
    """One image in Docker's `manifest.json`."""

    config: str
    layers: list[str] | None = None  # null if the image has no files
    repo_tags: list[str] | None = None


class ImageArchive:
    """An archive on disk, which can be read in any order. Raises Invalid if it is corrupt."""

    def __init__(self, path: Path, wanted: Platform) -> None:
        self._wanted = wanted
        with contextlib.ExitStack() as opened:
            try:
                self._tar = opened.enter_context(tarfile.open(path, "r:", tarinfo=SafeTarInfo))
                self._members = dict(self._scan())
            except (tarfile.TarError, ValueError, EOFError, OverflowError) as error:
                raise Invalid(f"the image archive is damaged: {error}") from error
            opened.pop_all()

    def __enter__(self) -> "ImageArchive":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._tar.close()

    def images(self) -> list[ArchivedImage]:
        """Return the images in the archive. Raises Invalid.

        Raises NotFound if an image in the archive has no variant for the platform `wanted`.
        """
        try:
            if "manifest.json" in self._members:
                entries = msgspec.json.decode(self._read("manifest.json"), type=list[_Entry])
                told = self._digests() if "index.json" in self._members else {}
                return [self._docker_image(entry, told) for entry in entries]
            if "index.json" in self._members:
                return list(self._oci_images())
        except (msgspec.DecodeError, RecursionError) as error:
            raise Invalid(f"the image archive is damaged: {error}") from error
        raise Invalid(
            "the archive contains no image: it has no manifest.json or index.json (for a root "
            "file system, use import)",
            reason=Reason.ARCHIVE_INCOMPLETE,
        )

    def with_original_digests(self, image: ArchivedImage, aliases: Sequence[str]) -> ArchivedImage:
        """Add the id and the names NAME@DIGEST that `image` has in the daemon that saved it.

        Docker's classic store saves no proof of such names, so the caller is trusted. With the
        containerd store, the id is the digest of a manifest or index, and that document is kept.
        Raises Invalid.
        """
        names, documents = list(image.digests), dict.fromkeys(image.documents)
        has_index = "index.json" in self._members
        index = manifests.parse(self._read("index.json"), "the archive") if has_index else None
        roots = (
            {one.digest: one for one in index.manifests} if isinstance(index, ManifestIndex) else {}
        )
        for text in aliases:
            name = None if is_digest(text) else parse(text)
            digest = name.digest if name else text
            if not digest:
                raise Invalid(f"alias {text!r}: write an image's id, or NAME@DIGEST")
            if digest in roots:
                documents |= dict.fromkeys(self._documents_to(digest, _digest(image.config)))
            # The containerd store makes up a digest for each tag, also for a local build. With it,
            # tasks would ask a registry for the tag, where it may be a stranger's image.
            if name and not (image.names and digest in roots and _is_local(roots[digest], name)):
                names.append(name.with_digest(digest))
        return msgspec.structs.replace(image, digests=tuple(names), documents=tuple(documents))

    def extract(self, member: str, target: Path) -> str:
        """Write a member of the archive to `target`, and return its digest."""
        total = hashlib.sha256()
        source = self._open(member)
        with target.open("wb") as out:
            while chunk := source.read(_CHUNK):
                total.update(chunk)
                out.write(chunk)
        digest = f"sha256:{total.hexdigest()}"
        self._check_name(member, digest)
        return digest

    def _scan(self) -> Iterator[tuple[str, tarfile.TarInfo]]:
        for count, member in enumerate(self._tar):
            if count >= _MAX_MEMBERS:
                raise Invalid(
                    f"the archive has more than {_MAX_MEMBERS} members, so it is not an archive of "
                    "images (for a root file system, use import)"
                )
            # Refuse all sparse files: they can unpack to any size. Even if no image lists a sparse
            # file, a link in the archive can lead to it.
            if member.issparse():
                raise Invalid(
                    f"{member.name[:80]!r} in the image archive is a sparse file: create the "
                    "archive without --sparse"
                )
            yield _clean(member.name), member

    def _docker_image(self, entry: _Entry, told: Mapping[str, set[str]]) -> ArchivedImage:
        config = self._read(entry.config, manifests.MAX_CONFIG)
        digests, documents = self._proven(_digest(config), told)
        return ArchivedImage(
            config=config,
            layers=[_clean(layer) for layer in entry.layers or ()],
            names=entry.repo_tags or [],
            digests=tuple(digests),
            documents=tuple(documents),
        )

    def _digests(self) -> dict[str, set[str]]:
        """Return the names NAME@DIGEST that the archive states for its images, by image id."""
        found = defaultdict[str, set[str]](set)
        with contextlib.suppress(Invalid):  # the image can be loaded without these names
            index = manifests.parse(self._read("index.json"), "the archive")
            for descriptor in index.manifests if isinstance(index, ManifestIndex) else ():
                names = (descriptor.annotations or {}).get(_DIGESTS, "").split()
                if names:
                    one = manifests.parse(self._blob(descriptor), descriptor.digest)
                    if isinstance(one, Manifest):
                        found[one.config.digest].update(names)
        return found

    def _proven(
        self, image: str, told: Mapping[str, set[str]]
    ) -> tuple[list[Reference], dict[bytes, None]]:
        """Return the image's names in `told` that are correct, and the documents that prove them.

        For a name NAME@DIGEST, the archive must contain a manifest or index with this digest that
        leads to the configuration `image`.
        """
        names, documents = list[Reference](), dict[bytes, None]()
        for text in sorted(told.get(image, ())):
            with contextlib.suppress(Invalid):
                name = parse(text)
                if name.digest and (found := self._documents_to(name.digest, image)):
                    names.append(name)
                    documents |= dict.fromkeys(found)
        return names, documents

    def _documents_to(self, digest: str, image: str) -> list[bytes]:
        """Return the manifest, and perhaps the index, that lead from `digest` to the image.

        `image` is the digest of its configuration. The list is empty if `digest` is of another
        image.
        """
        data = self._read(_blob_name(digest))
        found = manifests.parse(data, digest)
        if isinstance(found, Manifest):
            return [data] if found.config.digest == image else []
        for descriptor in found.manifests:
            if _blob_name(descriptor.digest) in self._members:
                inner = self._blob(descriptor)
                one = manifests.parse(inner, descriptor.digest)
                if isinstance(one, Manifest) and one.config.digest == image:
                    return [inner, data]
        return []

    def _oci_images(self) -> Iterator[ArchivedImage]:
        index = manifests.parse(self._read("index.json"), "the archive")
        if not isinstance(index, ManifestIndex):
            raise Invalid("the archive's index.json is not an index")
        for descriptor in index.manifests:
            yield self._oci_image(descriptor)

    def _oci_image(self, descriptor: Descriptor) -> ArchivedImage:
        notes = descriptor.annotations or {}
        names = [name for name in (notes.get(_NAME) or notes.get(_REF_NAME, ""),) if ":" in name]
        found = manifests.parse(self._blob(descriptor), descriptor.digest)
        if isinstance(found, ManifestIndex):
            chosen = manifests.select_manifest(found, self._wanted, descriptor.digest)
            found = manifests.parse(self._blob(chosen), chosen.digest)
        if isinstance(found, ManifestIndex):
            raise Invalid(f"index {descriptor.digest} in the archive is nested too deeply")
        config = self._read(_blob_name(found.config.digest), manifests.MAX_CONFIG)
        layers = [_blob_name(layer.digest) for layer in found.layers]
        return ArchivedImage(config=config, layers=layers, names=names)

    def _blob(self, descriptor: Descriptor) -> bytes:
        return self._read(_blob_name(descriptor.digest))

    def _read(self, name: str, limit: int = manifests.MAX_MANIFEST) -> bytes:
        data: bytes = self._open(name).read(limit + 1)
        if len(data) > limit:
            raise Invalid(f"{name} in the archive is larger than {limit} bytes")
        self._check_name(name, _digest(data))
        return data

    def _open(self, name: str) -> Any:
        try:
            source = self._tar.extractfile(self._members[_clean(name)])
        except (KeyError, RecursionError, tarfile.TarError) as error:
            raise Invalid(
                f"the image archive lacks {name!r}", reason=Reason.ARCHIVE_INCOMPLETE
            ) from error
        if source is None:
            raise Invalid(f"{name!r} in the image archive is not a file")
        return source

    def _check_name(self, name: str, digest: str) -> None:
        """Raise Invalid if the file `name` is in blobs/sha256, but not named after its `digest`."""
        clean = _clean(name)
        if clean.startswith("blobs/sha256/") and clean != _blob_name(digest):
            raise Invalid(f"{name} in the archive is damaged: its digest is {digest}")


def _is_local(root: Descriptor, name: Reference) -> bool:
    """Whether containerd has neither pulled the image `root` from `name` nor pushed it there."""
    host = urllib.parse.urlsplit(f"//{name.host}").hostname
    notes = {key.lower(): text for key, text in (root.annotations or {}).items()}
    return name.path not in notes.get(f"{_SOURCE}{host}", "").split(",")


def decompress_archive(source: Path, target: Path) -> Path:
    """Decompress `source` to `target`, and return `target`. Return `source` if it is uncompressed.

    Raises Invalid if `source` is corrupt, or the result is far too large.
    """
    if not _compression(source):
        return source
    left = max_unpacked_bytes(source.stat().st_size)
    with source.open("rb") as packed, target.open("wb") as out:
        for chunk in decompress_stream(packed):
            left -= out.write(chunk)
            if left < 0:
                raise Invalid("the archive is far too large when it is unpacked")
    return target


def _compression(path: Path) -> str:
    with path.open("rb") as source:
        return detect_compression(source.read(MAGIC_SIZE))


def save(store: ContentStore, images: Iterable[ImageToSave]) -> Iterator[bytes]:
    """Yield an archive of these images, in which each blob occurs once.

    Raises FileNotFoundError before the first byte if a blob is missing. If a blob is corrupt, the
    error can come later, and the archive is then incomplete.
    """
    entries, descriptors, blobs = [], [], dict[str, bytes | None]()
    for image in images:
        record = image.record
        blobs[record.id] = None
        blobs.update((layer.blob, None) for layer in record.layers)
        blobs.update((digest, None) for digest in record.manifests if store.has_blob(digest))
        text = build_manifest(store, record)
        digest = _digest(text)
        blobs[digest] = text
        entries.append(
            {
                "Config": _blob_name(record.id),
                "RepoTags": [name.familiar_name for name in image.tags] or None,
                "Layers": [_blob_name(layer.blob) for layer in record.layers],
            }
        )
        base = {"mediaType": manifests.OCI_MANIFEST, "digest": digest, "size": len(text)}
        known = " ".join(name.full_name for name in image.digests if name.digest in blobs)
        more = {_DIGESTS: known} if known else {}
        notes = [{_NAME: name.full_name, _REF_NAME: name.tag, **more} for name in image.tags]
        notes = notes or ([more] if more else [])
        descriptors += [{**base, "annotations": note} for note in notes] or [base]
    for digest, data in blobs.items():
        if data is None:
            store.blob_path(digest).stat()  # raises FileNotFoundError
    for digest, data in blobs.items():
        yield from _member(_blob_name(digest), data) if data else _blob(store, digest)
    index = {"schemaVersion": 2, "mediaType": manifests.OCI_INDEX, "manifests": descriptors}
    yield from _member("index.json", json.dumps(index).encode())
    yield from _member("oci-layout", b'{"imageLayoutVersion": "1.0.0"}')
    yield from _member("manifest.json", json.dumps(entries).encode())
    yield bytes(2 * tarfile.BLOCKSIZE)


def build_manifest(store: ContentStore, record: ImageRecord) -> bytes:
    """Return an OCI manifest for an image in the store."""
    layers = [
        {
            # Some registries refuse OCI manifests with Docker's media types.
            "mediaType": manifests.OCI_TYPES.get(layer.media_type, layer.media_type),
            "digest": layer.blob,
            "size": layer.blob_size,
        }
        for layer in record.layers
    ]
    config = {
        "mediaType": manifests.OCI_CONFIG,
        "digest": record.id,
        "size": len(store.read_blob(record.id)),
    }
    head = {"schemaVersion": 2, "mediaType": manifests.OCI_MANIFEST}
    return json.dumps({**head, "config": config, "layers": layers}).encode()


def _member(name: str, data: bytes) -> Iterator[bytes]:
    info = tarfile.TarInfo(name)
    info.size = len(data)
    yield info.tobuf()
    yield data
    yield bytes(-info.size % tarfile.BLOCKSIZE)


def _blob(store: ContentStore, digest: str) -> Iterator[bytes]:
    """Yield a blob as a member of the tar.

    Raises FileNotFoundError after the blob's last byte if the blob is corrupt.
    """
    total, info = hashlib.sha256(), tarfile.TarInfo(_blob_name(digest))
    with store.blob_path(digest).open("rb") as source:
        info.size = os.fstat(source.fileno()).st_size
        yield info.tobuf()
        while chunk := source.read(_CHUNK):
            total.update(chunk)
            yield chunk
    store.verify_blob(digest, f"sha256:{total.hexdigest()}")
    yield bytes(-info.size % tarfile.BLOCKSIZE)


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def _blob_name(digest: str) -> str:
    return "blobs/sha256/" + digest.removeprefix("sha256:")


def _clean(name: str) -> str:
    return "/".join(part for part in name.split("/") if part not in ("", "."))
