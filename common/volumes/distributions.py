"""Tells on which distribution an image of PostgreSQL is built. Does no I/O.

The distribution's C library sorts text, and indexes keep that order. With another library, they
miss rows and let duplicates in, until REINDEX has built them again.
"""

import re
from collections.abc import Iterable

from common.volumes.image_settings import ImageSettings

ALPINE = "alpine"  # all its releases have musl, which sorts by bytes
DEBIAN = "debian"  # a release that is not known
_DEBIAN_RELEASES = {
    "9": "stretch",
    "10": "buster",
    "11": "bullseye",
    "12": "bookworm",
    "13": "trixie",
    "14": "forky",
}
NAMES = (ALPINE, DEBIAN, *_DEBIAN_RELEASES.values())
_IN_TAG = re.compile(rf"(?:^|-)({'|'.join(NAMES)})(?![a-z])")
_IN_PACKAGE = re.compile(r"\.pgdg(9|1\d)")  # as in 17.2-1.pgdg120+1
_DEBIAN_BY_DEFAULT = ("postgres", "postgis", "pgvector")
_UPSTREAM_TAG = re.compile(r"(9|[12]\d)(?!\w)|(.*-)?pg\d")  # other tags are those of own builds
_OLD_ORDER = "stretch"  # the last Debian before glibc 2.28, which changed the collation order
_BYTE_ORDER = re.compile(
    r"""(LANG|LC_ALL|LC_COLLATE)=(C|POSIX)\b
      | POSTGRES_INITDB_ARGS=.*--(no-locale
                                 |(locale|lc-collate)[= ]["']?(C|POSIX)\b
                                 |locale-provider[= ]["']?builtin)""",
    re.VERBOSE,
)


def image_distribution(image: str, settings: ImageSettings | None) -> str:
    """Return one of NAMES by the image's tag, its variables or its name, or ""."""
    name, tag = _name_and_tag(image)
    if match := _IN_TAG.search(tag):
        return match[1]
    variables = settings.variables if settings else {}
    if match := _IN_PACKAGE.search(variables.get("PG_VERSION", "")):
        return _DEBIAN_RELEASES.get(match[1], DEBIAN)
    if "PG_SHA256" in variables:
        return ALPINE
    return DEBIAN if name in _DEBIAN_BY_DEFAULT and _UPSTREAM_TAG.match(tag) else ""


def is_in_tag(image: str) -> bool:
    """Say whether the user has chosen the distribution of `image`."""
    return bool(_IN_TAG.search(_name_and_tag(image)[1]))


def sorts_by_bytes(env: Iterable[str]) -> bool:
    """Say whether a server with these variables has set up its databases without the library."""
    return any(map(_BYTE_ORDER.match, env))


def differ(one: str, other: str) -> bool:
    """Say whether two distributions surely have different C libraries."""
    if not one or not other or one == other:
        return False
    return ALPINE in (one, other) or DEBIAN not in (one, other)


def sort_differently(one: str, other: str) -> bool:
    """Say whether ordinary text has another order. Later releases of Debian differ only rarely."""
    return differ(one, other) and not {ALPINE, _OLD_ORDER}.isdisjoint((one, other))


def _name_and_tag(image: str) -> tuple[str, str]:
    name, _, tag = image.partition("@")[0].rpartition("/")[2].partition(":")
    return name, tag
