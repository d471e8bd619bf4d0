"""Finds the directories in which a database's server has its data. Does no I/O.

Only `service_kind.py` asks here. The server's options come first, then variables, then the table.
"""

import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence

from common.model.task import ContainerSpec
from common.volumes.database_table import DATABASES, KAFKA, MINIO, POSTGRESQL, DatabaseKind

# From version 18 on, PostgreSQL has its data in a subdirectory with the version's name.
_POSTGRESQL_HOME = "/var/lib/postgresql"
# Variables with more options for the server, in the images of Redis Stack, Valkey and Bitnami
_OPTION_VARIABLES = re.compile(r"(REDIS_ARGS|[A-Z]+_EXTRA_FLAGS)=")
# In other images, these are mostly a path of the host that an env file has brought along.
_ONLY_BITNAMI = ("POSTGRESQL_DATA_DIR", "REDIS_DATA_DIR", "VALKEY_DATA_DIR", "KEYDB_DATA_DIR")
# Bitnami's scripts overwrite these.
_NOT_BITNAMI = ("ZOO_DATA_DIR", "RABBITMQ_MNESIA_BASE")
_KAFKA_SETTING = re.compile(r"KAFKA_(?!\w*OPTS=|\w*LOG4J_|VERSION=|JMX_HOSTNAME=)")
_KAFKA_FILES = ("/mnt/shared/config", "/etc/kafka", "/opt/kafka/config")
_USUAL = (
    *((f"{directory}/", one) for one in DATABASES for directory in one.directories.split()),
    (f"{_POSTGRESQL_HOME}/", POSTGRESQL),
)
_USUAL_PREFIXES = tuple(directory for directory, _ in _USUAL)


def configured(
    database: DatabaseKind, words: Sequence[str], env: Sequence[str], container: ContainerSpec
) -> tuple[str, ...]:
    """Return the directories that the server's command `words` or its variables name."""
    extra = (entry.partition("=")[2].split() for entry in env if _OPTION_VARIABLES.match(entry))
    given = dict(entry.partition("=")[::2] for entry in env)
    given.update(_options([*words, *(word for more in extra for word in more)]))
    ignored = _NOT_BITNAMI if "bitnami" in container.image else _ONLY_BITNAMI
    values = [given.get(name, "") for name in database.settings.split() if name not in ignored]
    if database is MINIO and "server" in words[:-1]:
        values.append(words[words.index("server") + 1])  # its variable comes first
    for value in values:
        # The script or the server still replaces these.
        if "$" in value or "{" in value or "://" in value or value.startswith("-"):
            continue
        paths = (posixpath.join(container.dir, path) for path in _paths(value))
        if found := tuple(_clean(path) for path in paths if path.startswith("/")):
            return found
    return ()


def usual(database: DatabaseKind, container: ContainerSpec) -> tuple[str, ...]:
    """Return where the image of `container` may have its data, the likeliest place first."""
    image = container.image.partition("@")[0]
    if database is KAFKA and re.search(r"(^|/)apache/kafka", image) and not _has_files(container):
        # Its VOLUME stays empty. Any setting replaces its own file, and so that file's directory.
        has_settings = any(map(_KAFKA_SETTING.match, container.env))
        return ("/tmp/kafka-logs" if has_settings else "/tmp/kraft-combined-logs",)
    name = image.rpartition("/")[2].partition(":")[0]
    is_bitnami = "bitnami" in image

    def unlikeliness(directory: str) -> tuple[bool, bool]:
        return ("bitnami" in directory) != is_bitnami, is_bitnami and name not in directory

    # Many images have their data in /data, or are configured to.
    return tuple(sorted([*database.directories.split(), "/data"], key=unlikeliness))


def database_at(target: str, env: Iterable[str]) -> DatabaseKind | None:
    """Return the database whose data a mount at `target` usually holds, in an unknown image."""
    chosen = (entry.removeprefix("PGDATA=") for entry in env if entry.startswith("PGDATA="))
    if any(is_within(directory, target) for directory in chosen):
        return POSTGRESQL
    inside = f"{_clean(target)}/"
    if not inside.startswith(_USUAL_PREFIXES):
        return None
    return next(one for directory, one in _USUAL if inside.startswith(directory))


def is_within(path: str, directory: str) -> bool:
    return f"{_clean(path)}/".startswith(_clean(directory).rstrip("/") + "/")


def _options(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    for word, following in zip(words, (*words[1:], ""), strict=False):
        if word in ("-c", "-E"):  # PostgreSQL's and Elasticsearch's way to give any setting
            name, _, value = following.partition("=")
            yield f"--{name}", value
        elif word.startswith("-E"):
            name, _, value = word[2:].partition("=")
            yield f"--{name}", value
        elif word.startswith("-D/"):
            yield "-D", word[2:]
        elif word.startswith("-"):
            name, has_value, value = word.partition("=")
            yield name, value if has_value else following


def _paths(value: str) -> Iterator[str]:
    """Yield the paths of a list. CockroachDB's has other fields, too: `path=/a,size=1GB`."""
    paths = (part.strip().removeprefix("path=") for part in value.split(","))
    return (path for path in paths if path and "=" not in path)


def _has_files(container: ContainerSpec) -> bool:
    """Say whether Kafka may get a file of settings, which can name any directory."""
    targets = (mount.target for mount in container.mounts if "secrets" not in mount.target)
    is_mounted = any(is_within(target, place) for target in targets for place in _KAFKA_FILES)
    return is_mounted or bool(container.configs)


def _clean(path: str) -> str:
    return posixpath.normpath(f"/{path.lstrip('/')}") if path.startswith("/") else path
