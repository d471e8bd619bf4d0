"""Builds stand-ins for the public images of `examples/shop` and the tests, without a registry.

A stand-in has the real program from this computer's Debian package, whatever its version, on top
of busybox. It has the paths, users, variables and stop signal of the public image, as far as the
example uses them. The entry points of databases behave like the public ones: they take their files
over and drop root, and they set up only an empty directory, with a server that has only a socket.
The archives are cached in /var/cache/shoal-lab (or SHOAL_LAB_CACHE).
"""

import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from lab import images
from lab.images import File
from lab.namespaces import LabError

_ENTRYPOINT = "docker-entrypoint.sh"
# Busybox's own setpriv cannot change the user.
_SETPRIV = Path("/usr/bin/setpriv")
_AS_USER = f'exec {_SETPRIV} --reuid 999 --regid 999 --clear-groups "$0" "$@"'

_NGINX_CONF = """user nginx;
pid /run/nginx.pid;
error_log stderr notice;
events {}
http {
    access_log /dev/stdout;
    include /etc/nginx/conf.d/*.conf;
}
"""
_REDIS_ENTRYPOINT = f"""#!/bin/sh
set -e
case $1 in -* | *.conf) set -- redis-server "$@" ;; esac
if [ "$1" = redis-server ]; then
    if [ "$(id -u)" = 0 ]; then
        chown -R redis .
        {_AS_USER}
    fi
    shift
    set -- redis-server "$@" --protected-mode no
fi
exec "$@"
"""
_POSTGRES_ENTRYPOINT = f"""#!/bin/sh
set -e
case $1 in -*) set -- postgres "$@" ;; esac
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA"
    chown -R postgres "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    {_AS_USER}
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    export POSTGRES_USER="${{POSTGRES_USER:-postgres}}"
    export POSTGRES_DB="${{POSTGRES_DB:-$POSTGRES_USER}}"
    [ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
    echo "${{POSTGRES_PASSWORD:?a new database needs it}}" >/tmp/password
    initdb --username "$POSTGRES_USER" --pwfile /tmp/password --encoding UTF8 --locale C
    rm /tmp/password
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    pg_ctl start --options "-c listen_addresses="
    [ "$POSTGRES_DB" = postgres ] || createdb --username "$POSTGRES_USER" "$POSTGRES_DB"
    for file in /docker-entrypoint-initdb.d/*; do
        case $file in
        *.sh) . "$file" ;;
        *.sql) psql -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -d "$POSTGRES_DB" -f "$file" ;;
        esac
    done
    pg_ctl stop
fi
exec "$@"
"""
_MARIADB_CONF = """[client-server]
socket = /run/mysqld/mysqld.sock
[mariadbd]
datadir = /var/lib/mysql
skip-name-resolve
"""
_MARIADB_ENTRYPOINT = f"""#!/bin/sh
set -e
case $1 in -*) set -- mariadbd "$@" ;; esac
[ "$1" = mariadbd ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    chown -R mysql /var/lib/mysql /run/mysqld
    {_AS_USER}
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    : "${{MARIADB_ROOT_PASSWORD:?a new database needs it}}"
    (shift; mariadb-install-db --auth-root-authentication-method=normal --skip-test-db "$@")
    "$@" --skip-networking &
    until mariadb -u root -e 'select 1' >/dev/null 2>&1; do kill -0 $!; sleep 0.2; done
    mariadb -u root -e "
        drop user if exists root@'127.0.0.1', root@'::1';
        alter user root@localhost identified by '$MARIADB_ROOT_PASSWORD';
        grant all on *.* to root@'%' identified by '$MARIADB_ROOT_PASSWORD' with grant option;
        ${{MARIADB_DATABASE:+create database $MARIADB_DATABASE;}}"
    for file in /docker-entrypoint-initdb.d/*; do
        case $file in
        *.sh) . "$file" ;;
        *.sql) mariadb -u root -p"$MARIADB_ROOT_PASSWORD" $MARIADB_DATABASE <"$file" ;;
        esac
    done
    kill $!
    wait $!
fi
exec "$@"
"""
_RABBITMQ_ENTRYPOINT = f"""#!/bin/sh
set -e
case $1 in rabbitmq*) ;; *) exec "$@" ;; esac
if [ "$(id -u)" = 0 ]; then
    [ "$1" != rabbitmq-server ] || chown -R rabbitmq /var/lib/rabbitmq /var/log/rabbitmq
    {_AS_USER}
fi
exec "$@"
"""


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a stand-in. The libraries that `programs` need are added."""

    name: str
    programs: list[Path]  # programs and shared libraries of this computer
    data: list[Path] = msgspec.field(default_factory=list)  # other files of this computer
    written: dict[str, File]
    directories: tuple[str, ...] = ()
    config: dict[str, Any]


def shop() -> list[Path]:
    """Return the archives of all images of `examples/shop`. Raises LabError."""
    return [cached(recipe(), cache_directory()) for recipe in (nginx, python, postgres, redis)]


def cache_directory() -> Path:
    return Path(os.environ.get("SHOAL_LAB_CACHE", "/var/cache/shoal-lab"))


def cached(recipe: Recipe, cache: Path) -> Path:
    """Return the archive of `recipe` in `cache`. Build it if any of its files has changed."""
    copied = sorted({*recipe.programs, *images.libraries(*recipe.programs), *recipe.data})
    base = images.base_layer()
    stamps = [(path, (stat := path.stat()).st_size, stat.st_mtime) for path in copied]
    digest = hashlib.sha256(base + repr((recipe, stamps)).encode()).hexdigest()
    stem = recipe.name.replace(":", "-").replace("/", "-")
    path = cache / f"{stem}-{digest[:16]}.tar"
    if path.exists():
        return path
    members = {str(file).lstrip("/"): _copy(file) for file in copied} | recipe.written
    layers = [base, images.layer(members, recipe.directories)]
    cache.mkdir(parents=True, exist_ok=True)
    # Another lab may build the same archive at this moment, or this one may be interrupted.
    with tempfile.TemporaryDirectory(dir=cache) as work:
        new = images.archive(Path(work, "image.tar"), recipe.name, layers, recipe.config)
        with new.open("rb") as file:
            os.fsync(file.fileno())
        new.replace(path)
    for old in set(cache.glob(f"{stem}-*.tar")) - {path}:
        old.unlink(missing_ok=True)
    return path


def nginx() -> Recipe:
    return Recipe(
        name="nginx:1.28-alpine",
        programs=[_installed("usr/sbin/nginx", "nginx-light")],
        written={"etc/nginx/nginx.conf": File(_NGINX_CONF.encode()), **user_files("nginx", 101)},
        directories=("etc/nginx/conf.d", "run", "var/lib/nginx", "var/log/nginx"),
        config={
            "Cmd": ["nginx", "-g", "daemon off;"],
            "ExposedPorts": {"80/tcp": {}},
            "StopSignal": "SIGQUIT",
        },
    )


def python() -> Recipe:
    program = _installed("usr/bin/python3", "python3").resolve()
    library = Path("/usr/lib", program.name)
    unused = ("config-", "test", "distutils", "ensurepip", "lib2to3", "pydoc_data")
    files = list(_files(one for one in library.iterdir() if not one.name.startswith(unused)))
    libpq = _installed("usr/lib/*/libpq.so.5", "postgresql")
    return Recipe(
        name="python:3.13",
        programs=[program, libpq, *(file for file in files if file.suffix == ".so")],
        data=files,
        written={
            f"usr/local/bin/{name}": File(link=str(program)) for name in ("python", "python3")
        },
        config={"Cmd": ["python3"]},
    )


def postgres() -> Recipe:
    home = _installed("usr/lib/postgresql/*/bin/postgres", "postgresql").parents[1]
    share = Path("/usr/share/postgresql", home.name)
    programs = "postgres initdb pg_ctl createdb psql pg_isready pg_basebackup pg_dump pg_dumpall"
    data = "/var/lib/postgresql/data"
    return Recipe(
        name="postgres:17",
        programs=[
            _SETPRIV,
            *(home / "bin" / name for name in programs.split()),
            *(home / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")),
        ],
        data=[
            *_files(one for one in share.iterdir() if one.name not in ("man", "extension")),
            *sorted(share.glob("extension/plpgsql*")),
        ],
        written=_entrypoint(_POSTGRES_ENTRYPOINT) | user_files("postgres", 999),
        directories=(
            data[1:],
            "var/run/postgresql",
            "docker-entrypoint-initdb.d",
            "usr/share/zoneinfo",
        ),
        config={
            "Env": [f"{images.PATH}:{home}/bin", f"PGDATA={data}"],
            "Entrypoint": [_ENTRYPOINT],
            "Cmd": ["postgres"],
            "ExposedPorts": {"5432/tcp": {}},
            "Volumes": {data: {}},
            "StopSignal": "SIGINT",
        },
    )


def redis() -> Recipe:
    programs = [_installed(f"usr/bin/redis-{name}", "redis-server") for name in ("server", "cli")]
    return Recipe(
        name="redis:7",
        programs=[_SETPRIV, *programs],
        written=_entrypoint(_REDIS_ENTRYPOINT) | user_files("redis", 999),
        directories=("data",),
        config={
            "Entrypoint": [_ENTRYPOINT],
            "Cmd": ["redis-server"],
            "WorkingDir": "/data",
            "ExposedPorts": {"6379/tcp": {}},
            "Volumes": {"/data": {}},
        },
    )


def mariadb() -> Recipe:
    share = _installed("usr/share/m*/fill_help_tables.sql", "mariadb-server-core").parent
    clients = ("mariadb", "my_print_defaults")
    return Recipe(
        name="mariadb:11",
        programs=[
            _SETPRIV,
            _installed("usr/sbin/mariadbd", "mariadb-server-core"),
            _installed("usr/bin/resolveip", "mariadb-server-core"),
            *(_installed(f"usr/bin/{name}", "mariadb-client-core") for name in clients),
        ],
        data=[
            _installed("usr/bin/mariadb-install-db", "mariadb-server-core"),
            *_files([share]),
        ],
        written={
            "etc/mysql/my.cnf": File(_MARIADB_CONF.encode()),
            **_entrypoint(_MARIADB_ENTRYPOINT),
            **user_files("mysql", 999),
        },
        directories=("var/lib/mysql", "run/mysqld", "docker-entrypoint-initdb.d"),
        config={
            "Entrypoint": [_ENTRYPOINT],
            "Cmd": ["mariadbd"],
            "ExposedPorts": {"3306/tcp": {}},
            "Volumes": {"/var/lib/mysql": {}},
        },
    )


def rabbitmq() -> Recipe:
    """Like the public image, it names its data directory after the host."""
    home = _installed("usr/lib/rabbitmq/lib/rabbitmq_server-*", "rabbitmq-server")
    erlang = _installed("usr/lib/erlang", "rabbitmq-server")
    files = list(_files([erlang, home / "sbin", home / "plugins", home / "escript"]))
    data = "/var/lib/rabbitmq"
    return Recipe(
        name="rabbitmq:4",
        programs=[_SETPRIV, *erlang.glob("erts-*/bin/*"), *erlang.glob("lib/*/priv/lib/*.so")],
        data=files,
        written=_entrypoint(_RABBITMQ_ENTRYPOINT) | user_files("rabbitmq", 999),
        directories=(data[1:], "etc/rabbitmq", "var/log/rabbitmq"),
        config={
            "Env": [
                f"{images.PATH}:{home}/sbin:{erlang}/bin",
                f"HOME={data}",
                "LANG=C.UTF-8",
                "RABBITMQ_LOGS=-",
            ],
            "Entrypoint": [_ENTRYPOINT],
            "Cmd": ["rabbitmq-server"],
            "ExposedPorts": {"5672/tcp": {}},
            "Volumes": {data: {}},
        },
    )


def _installed(pattern: str, package: str) -> Path:
    """Return the last file of this computer that matches `pattern`. Raises LabError."""
    found = max(Path("/").glob(pattern), default=None)
    if found is None:
        raise LabError(f"the lab's images need /{pattern}: apt-get install {package}")
    return found


def _files(paths: Iterable[Path]) -> Iterator[Path]:
    """Yield the files among `paths`, and those in the directories among them."""
    for path in sorted(paths):
        yield from filter(Path.is_file, [path, *sorted(path.rglob("*"))])


def _copy(path: Path) -> File:
    stat = path.stat()
    # Python compiles a module at each start if its time differs from the one in its .pyc file.
    return File(path.read_bytes(), stat.st_mode & 0o755, mtime=int(stat.st_mtime))


def _entrypoint(script: str) -> dict[str, File]:
    return {f"usr/local/bin/{_ENTRYPOINT}": File(script.encode(), 0o755)}


def user_files(name: str, id: int) -> dict[str, File]:
    lines = {"etc/passwd": f"{name}:x:{id}:{id}::/:/bin/sh\n", "etc/group": f"{name}:x:{id}:\n"}
    return {path: File((images.ETC[path] + line).encode()) for path, line in lines.items()}
