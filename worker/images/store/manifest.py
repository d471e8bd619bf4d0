"""Parses manifests and indexes of OCI and Docker, and chooses the image for a platform."""

import os
from pathlib import Path
from typing import Any

import msgspec

from common.docker import go_json_reader
from common.docker.image_reference import is_digest
from common.errors import Invalid, NotFound
from worker.images.store import platforms
from worker.images.tar.tar_reader import MAGIC_SIZE, detect_compression

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar"
# The media types of Docker's layers, with those of OCI for the same files.
OCI_TYPES = {
    "application/vnd.docker.image.rootfs.diff.tar": OCI_LAYER,
    "application/vnd.docker.image.rootfs.diff.tar.gzip": f"{OCI_LAYER}+gzip",
}
DOCKER_INDEX = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
INDEXES = (OCI_INDEX, DOCKER_INDEX)
ACCEPTED = (OCI_MANIFEST, DOCKER_MANIFEST, *INDEXES)
# maximum size of a manifest in bytes; registries should accept manifests up to this size
MAX_MANIFEST = 4 * 1024 * 1024
MAX_CONFIG = 8 * 1024 * 1024
MAX_LAYERS = 500  # the highest number of layers that overlayfs supports
MAX_MANIFESTS = 10_000  # maximum number of manifests in an index
_SYSTEMS = {
    "aix", "android", "darwin", "dragonfly", "freebsd", "illumos", "ios", "js", "linux", "netbsd",
    "openbsd", "plan9", "solaris", "wasip1", "windows",
}  # fmt: skip
_ARCHITECTURES = {
    "386", "amd64", "arm", "arm64", "loong64", "mips", "mipsle", "mips64", "mips64le", "ppc64",
    "ppc64le", "riscv64", "s390x", "sparc64", "wasm",
}  # fmt: skip


_UNKNOWN = 1000  # rank of manifests without a platform


class Platform(msgspec.Struct, frozen=True, kw_only=True):
    """The platform for which an image was built. `variant` is often empty."""

    os: str = ""
    architecture: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)

    def matches(self, wanted: "Platform") -> bool:
        """Whether an image for this platform matches the request for `wanted`."""
        own, variant = platforms.normalize_architecture(self.architecture, self.variant)
        architecture, asked = platforms.normalize_architecture(wanted.architecture, wanted.variant)
        same = (self.os, own) == (wanted.os, architecture)
        return same and (not asked or variant in ("", asked))

    def match_rank(self, wanted: "Platform") -> int | None:
        """Return how well a machine of the platform `wanted` runs images for this platform.

        0 is best; None means that the machine cannot run them.
        """
        own = platforms.normalize_architecture(self.architecture, self.variant)
        found = platforms.compatible_architectures(wanted.architecture, wanted.variant)
        if self.os != wanted.os:
            return None
        if own in found:
            return found.index(own)
        # A CPU that is only called amd64 can perhaps run images for amd64/v3, too.
        return len(found) if self.matches(wanted) else None


class Descriptor(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Refers to a blob by its media type, digest and size in bytes."""

    media_type: str = ""
    digest: str
    size: int
    platform: Platform | None = None
    annotations: dict[str, str] | None = None
    urls: list[str] | None = None

    def __post_init__(self) -> None:
        if not is_digest(self.digest):
            raise ValueError(f"{self.digest!r} is not a sha256 digest")
        if self.size < 0:
            raise ValueError(f"size {self.size} of {self.digest} is negative")


class Manifest(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The manifest of one image for one platform."""

    schema_version: int
    media_type: str = ""
    config: Descriptor
    layers: list[Descriptor] = []  # JSON null if the image has no files


class ManifestIndex(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """An index: the manifests of one image for several platforms, or the contents of an archive."""

    schema_version: int
    media_type: str = ""
    manifests: list[Descriptor]


class RootFS(msgspec.Struct, frozen=True, kw_only=True):
    # JSON null if there are no layers
    named: list[str] | None = msgspec.field(default=None, name="diff_ids")
    type: str = "layers"

    @property
    def diff_ids(self) -> list[str]:
        return self.named or []


class HistoryEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of an image's history."""

    created: str | None = None
    created_by: str | None = None
    author: str | None = None
    comment: str | None = None
    empty_layer: bool | None = None


class ImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of an image's configuration that Shoal uses."""

    rootfs: RootFS
    architecture: str = ""
    os: str = "linux"
    variant: str = ""
    created: str | None = None
    config: dict[str, Any] | None = None
    author: str | None = None
    history: list[HistoryEntry] | None = None

    @property
    def platform(self) -> Platform:
        return Platform(os=self.os, architecture=self.architecture, variant=self.variant)


def parse(data: bytes, what: str) -> Manifest | ManifestIndex:
    """Parse a manifest or an index. Raises Invalid.

    The contents decide which of the two it is, because the media type is often wrong. `what` is the
    image's name for error messages.
    """
    if len(data) > MAX_MANIFEST:
        raise Invalid(f"the manifest of {what} is larger than {MAX_MANIFEST} bytes")
    try:
        head: dict[str, Any] = msgspec.json.decode(data, type=dict[str, Any])
        if head.get("schemaVersion") != 2:
            raise Invalid(
                f"{what} has a manifest of schema {head.get('schemaVersion')}; push it "
                "again with a newer client, which makes schema 2"
            )
        if "manifests" in head:
            index = go_json_reader.convert(head, ManifestIndex)
            if len(index.manifests) > MAX_MANIFESTS:
                raise Invalid(
                    f"{what} has {len(index.manifests)} manifests; at most {MAX_MANIFESTS} are "
                    "possible"
                )
            return index
        manifest = go_json_reader.convert(head, Manifest)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"the manifest of {what} is damaged: {error}") from error
    if len(manifest.layers) > MAX_LAYERS:
        raise Invalid(
            f"{what} has {len(manifest.layers)} layers; at most {MAX_LAYERS} are possible"
        )
    return manifest


def parse_config(data: bytes, layers: int | None, what: str) -> ImageConfig:
    """Parse an image's configuration.

    Raises Invalid if it is corrupt, or if its number of layers is not `layers`. With None, the
    number is not checked.
    """
    if len(data) > MAX_CONFIG:
        raise Invalid(f"the configuration of {what} is larger than {MAX_CONFIG} bytes")
    try:
        config = go_json_reader.decode(data, ImageConfig)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"the configuration of {what} is damaged: {error}") from error
    ids = config.rootfs.diff_ids
    if layers is not None and len(ids) != layers:
        raise Invalid(f"{what} has {layers} layers, but its configuration names {len(ids)}")
    for diff_id in ids:
        if not is_digest(diff_id):
            raise Invalid(f"the configuration of {what} names a layer {diff_id!r}, not a digest")
    return config


def select_manifest(index: ManifestIndex, wanted: Platform, what: str) -> Descriptor:
    """Return the manifest for the best matching platform.

    Raises NotFound, which lists the available platforms.
    """
    found: list[tuple[int, Descriptor]] = []
    for descriptor in index.manifests:
        platform = descriptor.platform
        rank = platform.match_rank(wanted) if platform is not None else _UNKNOWN
        if descriptor.media_type not in INDEXES and rank is not None:
            found.append((rank, descriptor))
    if found:
        return min(found, key=lambda each: each[0])[1]
    there = ", ".join(sorted({str(item.platform) for item in index.manifests if item.platform}))
    raise NotFound(
        f"no matching manifest for {wanted} in the manifest list entries of {what}; "
        f"there are: {there or 'none'}"
    )


def parse_platform(text: str = "") -> Platform:
    """Return the platform in a text such as linux/arm64/v8, linux or arm64.

    An empty text stands for this machine's platform. Raises Invalid.
    """
    if not text:
        architecture, variant = platforms.normalize_architecture(os.uname().machine)
        return Platform(os="linux", architecture=architecture, variant=variant)
    parts = text.lower().split("/")
    if len(parts) == 1:
        if parts[0] in _SYSTEMS:
            own = parse_platform()
            return Platform(os=parts[0], architecture=own.architecture, variant=own.variant)
        if platforms.normalize_architecture(parts[0])[0] not in _ARCHITECTURES:
            raise Invalid(
                f"platform {text[:80]!r}: unknown operating system or architecture; write "
                "os/architecture, for example linux/amd64"
            )
        parts = ["linux", *parts]
    if len(parts) > 3 or not all(parts):
        raise Invalid(f"platform {text!r}: write os/architecture, for example linux/amd64")
    architecture, variant = platforms.normalize_architecture(parts[1], "".join(parts[2:]))
    system = "darwin" if parts[0] == "macos" else parts[0]
    return Platform(os=system, architecture=architecture, variant=variant)


def layer_media_type(path: Path) -> str:
    """Return the media type of the layer in the file `path`. It depends on the compression.

    Returns "" if the file has a compression that layers must not have.
    """
    with path.open("rb") as source:
        kind = detect_compression(source.read(MAGIC_SIZE))
    if kind in ("gzip", "zstd"):
        return f"{OCI_LAYER}+{kind}"
    return "" if kind else OCI_LAYER
