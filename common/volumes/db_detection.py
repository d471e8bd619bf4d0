"""Recognises the servers of common databases in a spec, and finds their data directories.

Two of them must not have the same files. Their locks often fail between containers.
"""

import itertools
import posixpath
import re
from pathlib import PurePosixPath
from typing import NamedTuple

from common.model.mounts import Mount
from common.model.task import ContainerSpec


class DatabaseKind(NamedTuple):
    """The names of a database's server programs and images, and its default data directories."""

    programs: str
    images: str
    directories: str


_DATABASES = (
    DatabaseKind(
        "postgres postmaster pg_ctl",
        "postgresql postgis pgvector pgvecto-rs pgautoupgrade timescaledb timescaledb-ha",
        "/var/lib/postgresql/data /bitnami/postgresql",
    ),
    DatabaseKind(
        "mysqld mysqld_safe mariadbd mariadbd-safe",
        "mysql mysql-server mariadb percona percona-server",
        "/var/lib/mysql /bitnami/mysql /bitnami/mariadb",
    ),
    DatabaseKind("mongod", "mongo mongodb", "/data/db /bitnami/mongodb"),
    DatabaseKind("redis-server valkey-server keydb-server", "redis valkey", "/bitnami/redis/data"),
    DatabaseKind("etcd", "", "/var/lib/etcd /etcd-data"),
    DatabaseKind("influxd", "influxdb", "/var/lib/influxdb2 /var/lib/influxdb"),
    DatabaseKind("cassandra", "", "/var/lib/cassandra"),
    DatabaseKind("clickhouse-server", "", "/var/lib/clickhouse"),
    DatabaseKind("elasticsearch", "", "/usr/share/elasticsearch/data"),
    DatabaseKind("opensearch", "", "/usr/share/opensearch/data"),
    DatabaseKind("rabbitmq-server", "rabbitmq", "/var/lib/rabbitmq"),
)
_BY_PROGRAM = {name: one for one in _DATABASES for name in one.programs.split()}
_BY_IMAGE = _BY_PROGRAM | {name: one for one in _DATABASES for name in one.images.split()}
# The options and variables with which these servers are given another data directory
_SETTINGS = ("-D", "--pgdata", "--datadir", "--data-dir", "--dbpath", "--dir", "PGDATA")
# A program that a shell script or a wrapper starts, as in `sh -c "chown …; exec postgres"`
_STARTED = re.compile(r"(?:^|[;&\n]|\bexec |-c |\.sh |-- )(?=[ \t]*([\w./-]+)(?!\S))")


class DataDirectory(NamedTuple):
    """A data directory: its mount, and its path within the mount's source."""

    mount: Mount
    path: PurePosixPath


def _named(container: ContainerSpec) -> DatabaseKind | None:
    programs = map(posixpath.basename, (*container.command[:1], *container.args[:1]))
    return next(filter(None, map(_BY_PROGRAM.get, programs)), None)


def is_db_server_command(container: ContainerSpec) -> bool:
    """Whether the command of `container` names a server."""
    return _named(container) is not None


def uses_default_command(container: ContainerSpec) -> bool:
    """Whether `container` has no arguments but options, which most entrypoints pass on."""
    return not container.args or container.args[0].startswith("-")


def detect_database(
    container: ContainerSpec, same_image: ContainerSpec | None = None
) -> DatabaseKind | None:
    """Return the database whose server `container` runs.

    The command of `same_image`, another container, can show what an unknown image is.
    """
    if is_db_server_command(container) or container.command or not uses_default_command(container):
        return _named(container)
    image = posixpath.basename(container.image.partition("@")[0]).partition(":")[0]
    return _BY_IMAGE.get(image) or (_named(same_image) if same_image is not None else None)


def configured_data_directory(container: ContainerSpec) -> str:
    """Return the data directory that an option or a variable gives to a server, or ""."""
    words = (*container.command, *container.args)
    settings = (*itertools.pairwise(words), *(w.split("=", 1) for w in (*words, *container.env)))
    return next((s[-1] for s in settings if s[0] in _SETTINGS and s[-1].startswith("/")), "")


def data_directories(container: ContainerSpec, database: DatabaseKind) -> list[str]:
    """Return where the server in `container` may have its data, the likeliest place first."""
    chosen = configured_data_directory(container)
    # Many images have their data in /data, or are configured to.
    return [chosen] if chosen else [*database.directories.split(), "/data"]


def find_data_directory(
    container: ContainerSpec, database: DatabaseKind | None
) -> DataDirectory | None:
    """Return where the server of `database` in `container` has its data, if the spec shows it."""
    if database is None:
        return None
    for directory in map(PurePosixPath, data_directories(container, database)):
        above = (mount for mount in container.mounts if directory.is_relative_to(mount.target))
        mount = max(above, key=lambda one: len(one.target), default=None)
        if mount is not None and mount.source and not mount.read_only:
            subpath = mount.volume_options.subpath if mount.volume_options else ""
            return DataDirectory(mount, subpath / directory.relative_to(mount.target))
    return None


def possible_data_mounts(container: ContainerSpec) -> list[Mount]:
    """Return the mounts in which a database server in `container` may have its data.

    Unlike `find_data_directory`, this includes guesses: servers that a script starts or whose
    configuration file names the directory, and unknown images with a mount at a database's usual
    directory.
    """
    writable = [mount for mount in container.mounts if mount.source and not mount.read_only]
    programs = _STARTED.findall(" ".join((*container.command, *container.args)))
    started = (_BY_PROGRAM.get(posixpath.basename(program)) for program in programs)
    database = detect_database(container) or next(filter(None, started), None)
    if (data := find_data_directory(container, database)) is not None:
        return [data.mount]
    if database is not None:
        return [m for m in writable if m.type != "bind" or not PurePosixPath(m.target).suffix]
    usual = [directory for one in _DATABASES for directory in one.directories.split()]
    usual.append("/var/lib/postgresql")  # from version 18 on, the data is in a subdirectory
    chosen = [one.removeprefix("PGDATA=") for one in container.env if one.startswith("PGDATA=")]
    return [
        mount
        for mount in writable
        if any(map(PurePosixPath(mount.target).is_relative_to, usual))
        or any(PurePosixPath(directory).is_relative_to(mount.target) for directory in chosen)
    ]
