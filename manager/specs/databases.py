"""Recognises the servers of common databases in a spec.

Two of them must not have the same files. Their locks often fail between containers.
"""

import posixpath

from common.model.task import ContainerSpec

_SERVERS = {
    "postgres", "postmaster", "pg_ctl", "mysqld", "mysqld_safe", "mariadbd", "mariadbd-safe",
    "mongod", "redis-server", "valkey-server", "keydb-server", "etcd", "influxd", "cassandra",
    "clickhouse-server", "elasticsearch", "opensearch", "rabbitmq-server",
}  # fmt: skip
_IMAGES = _SERVERS | {
    "postgresql", "postgis", "pgvector", "timescaledb", "mysql", "mariadb", "mongo", "mongodb",
    "redis", "valkey", "influxdb", "rabbitmq",
}  # fmt: skip
_DATA = ("/var/lib/postgresql/data", "/var/lib/postgresql", "/var/lib/mysql", "/data/db", "/data")


def is_named(container: ContainerSpec) -> bool:
    """Whether the command of `container` names a server."""
    programs = (*container.command[:1], *container.args[:1])
    return any(posixpath.basename(program) in _SERVERS for program in programs)


def is_default(container: ContainerSpec) -> bool:
    """Whether `container` has no arguments but options, which most entrypoints pass on."""
    return not container.args or container.args[0].startswith("-")


def are_both_servers(one: ContainerSpec, other: ContainerSpec) -> bool:
    """Whether two containers with the same image run its server, perhaps with other options.

    Not if each has its own data, like a primary and a standby that share an archive.
    """
    both = (one, other)
    ours, theirs = ({m.target.rstrip("/"): m.source for m in c.mounts} for c in both)
    same = [ours[path] == theirs[path] for path in _DATA if path in ours and path in theirs]
    if same and not any(same):
        return False
    image = posixpath.basename(one.image.partition("@")[0]).partition(":")[0]
    is_database = image in _IMAGES or any(map(is_named, both))
    return is_database and all(is_named(c) or (not c.command and is_default(c)) for c in both)
