"""Imports small images, and serves images for several platforms."""

import io
import tarfile
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from tests.support.registry import TestImage, digest, index
from worker.images.image_service import ImageService
from worker.images.store.manifest import parse_platform

OWN, OTHER = parse_platform().architecture, "s390x"


def serve(
    images: ImageService, monkeypatch: pytest.MonkeyPatch, *offered: tuple[TestImage, str]
) -> str:
    """Let the tag 1 of each repository be an index of `offered`, and return its digest."""
    files = {"1": index(*offered)}
    files[digest(files["1"])] = files["1"]
    for image, _ in offered:
        files |= {**image.blobs, digest(image.manifest): image.manifest}
    source = AsyncMock()
    source.resolve_digest.return_value = ""
    source.manifest.side_effect = lambda target: (digest(files[target]), files[target])
    source.read_blob.side_effect = lambda blob: files[blob.digest]
    source.download_blob.side_effect = lambda blob, path, _: path.write_bytes(files[blob.digest])
    monkeypatch.setattr(images, "_source", AsyncMock(return_value=source))
    return digest(files["1"])


async def imported(images: ImageService, platform: str) -> str:
    async def chunks() -> AsyncIterator[bytes]:
        data = io.BytesIO()
        with tarfile.open(fileobj=data, mode="w") as tar:
            tar.addfile(tarfile.TarInfo(platform.replace("/", "-")))
        yield data.getvalue()

    return await images.archives.import_image(chunks(), "", platform=platform)
