"""Defines `Image`, which describes an image to the rest of the daemon."""

import datetime as dt

import msgspec

from common.docker import go_json_reader
from common.errors import Invalid
from common.model.base import ZERO_TIME
from common.model.image import ImageConfig
from worker.images.store import manifest as manifests
from worker.images.store.index import ImageRecord


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """An image. `id` is the digest of its configuration; `layers` are diff ids, lowest first."""

    id: str
    repo_tags: tuple[str, ...]
    repo_digests: tuple[str, ...]
    config: ImageConfig
    architecture: str
    os: str
    variant: str
    created: dt.datetime
    size: int  # total size of its unpacked files, in bytes
    tagged: dt.datetime | None = None  # when the image last got a tag on this node; None if unknown
    # id of the base image, if this image was committed from a container on this node
    parent: str = ""
    layers: tuple[str, ...]
    raw: bytes  # the original configuration as JSON

    @property
    def platform(self) -> manifests.Platform:
        return manifests.Platform(os=self.os, architecture=self.architecture, variant=self.variant)


class ParsedImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of an image's configuration."""

    config: ImageConfig
    platform: manifests.Platform
    created: dt.datetime
    raw: bytes


def parse_image_config(raw: bytes, what: str) -> ParsedImageConfig:
    """Parse an image's configuration. Raises Invalid.

    `what` is the image's name for error messages.
    """
    parsed = manifests.parse_config(raw, None, what)
    try:
        config = go_json_reader.convert(parsed.config or {}, ImageConfig)
    except msgspec.ValidationError as error:
        raise Invalid(f"the configuration of {what} is damaged: {error}") from error
    return ParsedImageConfig(
        config=config, platform=parsed.platform, created=_moment(parsed.created), raw=raw
    )


def assemble_image(
    record: ImageRecord, found: ParsedImageConfig, tags: list[str], digests: list[str]
) -> Image:
    """Combine an image's record, configuration and names."""
    return Image(
        id=record.id,
        repo_tags=tuple(sorted(tags)),
        repo_digests=tuple(sorted(digests)),
        config=found.config,
        architecture=found.platform.architecture,
        os=found.platform.os,
        variant=found.platform.variant,
        created=found.created,
        size=record.size,
        tagged=dt.datetime.fromtimestamp(record.tagged, dt.UTC) if record.tagged else None,
        parent=record.parent,
        layers=tuple(layer.diff_id for layer in record.layers),
        raw=found.raw,
    )


def _moment(text: str | None) -> dt.datetime:
    try:
        moment = msgspec.convert(text or "", dt.datetime, strict=False)
    except msgspec.ValidationError:
        return ZERO_TIME
    return moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)
