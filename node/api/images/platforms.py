"""Checks the platform that a client asks for. Each image is stored for one platform only."""

from collections.abc import Iterable

import msgspec

from common.errors import Invalid, NotFound
from worker.images.store.image import Image
from worker.images.store.manifest import Platform, parse_platform


def check_platform(image: Image, wanted: str) -> None:
    """Raise NotFound if `image` is not for the platform `wanted`, such as linux/arm64/v8.

    After NotFound, clients pull the image for their platform. Raises Invalid if `wanted` is not a
    platform.
    """
    _check(image, parse_platform(wanted))


def check_oci_platforms(image: Image, wanted: Iterable[str]) -> None:
    """Raise NotFound if `image` is not for all platforms in `wanted`.

    Each platform is an object in OCI's JSON. Raises Invalid for any other text.
    """
    for text in wanted:
        _check(image, parse_oci_platform(text))


def parse_oci_platform(text: str) -> Platform:
    """Decode a platform from `text`, an object in OCI's JSON. Raises Invalid."""
    try:
        return msgspec.json.decode(text, type=Platform)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Invalid(
            f'platform = {text[:80]!r}: write {{"os":"linux","architecture":"amd64"}}'
        ) from error


def _check(image: Image, wanted: Platform) -> None:
    if not image.platform.matches(wanted):
        own = image.platform
        raise NotFound(f"image {image.id} is for {own}, not for the specified platform {wanted}")
