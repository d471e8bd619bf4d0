"""Applies Docker's filters to the list of images."""

import re
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from common.docker.dockerignore import compile_glob
from common.docker.list_filters import check_filter_names, has_label, parse_bool
from common.errors import Invalid
from node.api.server import params
from node.api.server.daemon_interface import Backend
from worker.images.store.image import Image


def filter_images(daemon: Backend, wanted: params.Filters) -> list[Image]:
    """Return the images that match the filters. Raises Invalid, NotFound.

    An image must match at least one value of `reference` and `dangling`, and all other values. With
    the filter `reference`, the returned images have only the names that match.
    """
    images, now = daemon.images, daemon.clock.now()
    patterns = [_pattern(text) for text in wanted.get("reference", ())]
    checks: dict[str, Callable[[Image, str], bool]] = {
        "reference": lambda image, _: any(
            _refers(name, patterns) for name in (*image.repo_tags, *image.repo_digests)
        ),
        "dangling": lambda image, value: parse_bool("dangling", value) == (not image.repo_tags),
        "label": lambda image, value: has_label(image.config.labels or {}, value),
        "before": lambda image, value: image.created < images.get(value).created,
        "since": lambda image, value: image.created > images.get(value).created,
        "until": lambda image, value: image.created < params.parse_filter_time(value, now),
    }
    check_filter_names(wanted, checks)
    found = images.list()
    for name, values in wanted.items():
        every = all if name in ("label", "before", "since", "until") else any
        if values:
            found = [i for i in found if every(checks[name](i, value) for value in values)]
    return [_named(image, patterns) for image in found] if patterns else found


def _named(image: Image, patterns: list[re.Pattern[str]]) -> Image:
    tags = tuple(tag for tag in image.repo_tags if _refers(tag, patterns))
    repositories = {tag.rpartition(":")[0] for tag in tags}
    digests = tuple(
        one
        for one in image.repo_digests
        if one.partition("@")[0] in repositories or _refers(one, patterns)
    )
    return replace(image, repo_tags=tags, repo_digests=digests)


def _pattern(text: str) -> re.Pattern[str]:
    """Compile a value of the filter `reference`. Its `*` matches any text without slashes."""
    if text.startswith("docker.io/"):  # image names are shown without this prefix
        text = text.removeprefix("docker.io/").removeprefix("library/")
    try:
        return compile_glob(text)
    except ValueError as error:
        raise Invalid(f"invalid filter 'reference={text[:80]}': {error}") from error


def _refers(name: str, patterns: Iterable[re.Pattern[str]]) -> bool:
    """Whether one of `patterns` matches `name`, which has a tag or digest, or its repository."""
    repository = name.rpartition("@" if "@" in name else ":")[0]
    return any(
        pattern.match(repository)
        # A pattern for tags, such as `*:1*`, does not mean the digits of a digest.
        or (("@" in name) == ("@" in pattern.pattern) and pattern.match(name))
        for pattern in patterns
    )
