"""Tells the version of a database's image, and which versions cannot read each other's files.

MariaDB is left out: it opens the files of all earlier versions, and often those of later ones.
"""

import itertools
import re
from typing import NamedTuple

from common.volumes import service_kind
from common.volumes.database_table import MONGODB as MONGODB_ROW
from common.volumes.database_table import MYSQL as MYSQL_ROW
from common.volumes.database_table import POSTGRESQL as POSTGRESQL_ROW
from common.volumes.image_settings import ImageSettings

POSTGRESQL = "PostgreSQL"
MYSQL = "MySQL"
MONGODB = "MongoDB"
ROWS = {POSTGRESQL: POSTGRESQL_ROW, MYSQL: MYSQL_ROW, MONGODB: MONGODB_ROW}

Series = tuple[int, ...]

_VARIABLES = {"PG_MAJOR": POSTGRESQL, "MYSQL_VERSION": MYSQL, "MONGO_VERSION": MONGODB}
# The images whose tags begin with the program's version. Other numbers would be a build's.
# After 9.7, MySQL counts by year and month, from 26.7 on.
_TAGS = {
    POSTGRESQL: ("postgres postgresql postgis", r"9\.[0-6]|[12]\d"),
    MYSQL: ("mysql mysql-server percona percona-server", r"[589](\.\d)?|(2[6-9]|3\d)(\.\d\d?)?"),
    MONGODB: (MONGODB_ROW.images, r"([3-9]|1\d)(\.\d)?"),
}
_PG_IN_TAG = re.compile(r"(?:^|-)pg(9\.[0-6]|[12]\d)(?!\d)")  # as in timescaledb:2.17.2-pg16
_NUMBERS = re.compile(r"(\d{1,4})(?:\.(\d{1,4}))?(?!\d)")
# The versions that an upgrade cannot skip
_STOPS: dict[str, tuple[Series, ...]] = {
    MYSQL: ((5, 7), (8, 0), (8, 4), (9, 7)),
    MONGODB: ((3, 4), (3, 6), (4, 0), (4, 2), (4, 4), (5, 0), (6, 0), (7, 0), (8, 0), (9, 0)),
}
_LAST_MINOR = 99


class MajorVersion(NamedTuple):
    """A program, and as much of its version as decides the format of its files."""

    program: str
    series: Series

    @property
    def number(self) -> str:
        return _format(self.series)


def parse_version(program: str, text: str) -> MajorVersion | None:
    """Return the version with which `text` begins, or None."""
    match = _NUMBERS.match(text)
    if match is None:
        return None
    series = tuple(int(number) for number in match.groups() if number is not None)
    if program == POSTGRESQL and series[0] >= 10:
        series = series[:1]
    return MajorVersion(program, series)


def image_version(image: str, settings: ImageSettings | None) -> MajorVersion | None:
    """Return the version that an image's variables state, or else its tag, or None."""
    for name, value in _variables(settings).items():
        if name in _VARIABLES:
            return parse_version(_VARIABLES[name], value)
    name, tag = _name_and_tag(image)
    if service_kind.image_database(image) is POSTGRESQL_ROW and (match := _PG_IN_TAG.search(tag)):
        return parse_version(POSTGRESQL, match[1])
    for program, (names, pattern) in _TAGS.items():
        if name in names.split() and re.match(rf"({pattern})(?!\d)", tag):
            return parse_version(program, tag)
    return None


def upgrades_by_itself(image: str, settings: ImageSettings | None) -> bool:
    """Say whether the image converts the files of earlier versions when it starts."""
    return _name_and_tag(image)[0] == "pgautoupgrade" or "PGTARGET" in _variables(settings)


def cannot_read(server: MajorVersion, files: MajorVersion) -> bool:
    """Say whether `server` surely refuses `files`, whichever versions a tag such as 8 means."""
    if server.program != files.program:
        return False
    if server.program == POSTGRESQL:
        return server.series != files.series
    pairs = itertools.product(_bounds(files.series), _bounds(server.series))
    return all(_is_refused(server.program, old, new) for old, new in pairs)


def next_stop(server: MajorVersion, files: MajorVersion) -> str:
    """Return the version that `files` need first on their way up to `server`, or ""."""
    oldest = _bounds(files.series)[0]
    stops = (stop for stop in _STOPS.get(server.program, ()) if oldest < stop < server.series)
    return _format(next(stops, ()))


def _is_refused(program: str, old: Series, new: Series) -> bool:
    # MongoDB goes back by one version, until its user turns the new features on.
    if program == MYSQL and new < old:
        return old >= (8, 0)
    return any(min(old, new) < stop < max(old, new) for stop in _STOPS[program])


def _bounds(series: Series) -> list[Series]:
    if len(series) > 1:
        return [series]
    return [(*series, 0), (*series, _LAST_MINOR)]


def _variables(settings: ImageSettings | None) -> dict[str, str]:
    return settings.variables if settings else {}


def _name_and_tag(image: str) -> tuple[str, str]:
    name, _, tag = image.partition("@")[0].rpartition("/")[2].partition(":")
    return name, tag


def _format(series: Series) -> str:
    return ".".join(map(str, series))
