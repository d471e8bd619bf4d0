"""Scripts that run real databases under writes in a busybox container, and that examine a copy.

The container needs the binds SYSTEM, the user NOBODY, a tmpfs at /tmp, and directories at /data and
/out that this user may write to.
"""

import os
from pathlib import Path
from typing import NamedTuple

BACKUPS = int(os.environ.get("SHOAL_BACKUPS", "2"))  # of each database
PAUSE_S = int(os.environ.get("SHOAL_BACKUP_PAUSE", "30"))  # with 0, the tests are likely to fail
NOBODY, ROWS = 65534, 20_000
SYSTEM = [f"{p}:{p}:ro" for p in ("/usr", "/lib", "/lib64", "/etc/passwd") if os.path.exists(p)]
TABLES = "create table log (id int primary key); create table spread (id int primary key, n int, pad text);"  # noqa: E501
# Each transaction adds a row to one table, and 1 to a row somewhere in the other one.
WRITE = (
    f"begin; insert into log values (&); update spread set n = n + 1 where id = & * 97 % {ROWS};"
    " commit; select &;"
)
COUNTS = "select count(*) from log; select max(id) from log; select sum(n) from spread;"
FILL = (
    "insert into spread with recursive s(i) as (select 0 union all select i + 1 from s where "
    f"i < {ROWS}) select i, 0, '{'x' * 400}' from s;"
)


class Database(NamedTuple):
    """Shell commands. The files are in /data. `client` reads statements, and prints results."""

    create: str
    serve: str
    client: str
    ping: str = "select 1;"
    fill: str = TABLES + FILL
    write: str = WRITE  # & is the number of the write, which it prints when it is acknowledged
    counts: str = COUNTS  # prints three numbers, each of which is the number of writes
    check: str = ""  # prints "ok" if the files are sound


MARIADB = "--no-defaults --datadir=/data --innodb-log-file-size=8M --innodb-buffer-pool-size=8M"
DATABASES = {
    "postgres": Database(
        "initdb -D /data -U postgres --no-sync --locale C --wal-segsize 1 --data-checksums",
        # The server is not process 1 here, so a client may have the pid in a copy's lock file.
        "rm -f /data/postmaster.pid; "
        "postgres -D /data -k /tmp -h '' -c shared_buffers=1MB -c max_wal_size=4MB "
        "-c min_wal_size=2MB",
        "psql -h /tmp -U postgres -Atq",
    ),
    "mariadbd": Database(
        "mkdir /data/shop",
        f"mariadbd {MARIADB} --socket=/tmp/socket --skip-networking --skip-grant-tables",
        "mariadb --no-defaults --socket=/tmp/socket -Nn shop",
        fill=f"set max_recursive_iterations = {2 * ROWS};{TABLES}{FILL}",
        check="check table log, spread;",
    ),
    "redis-server": Database(
        "true",
        "redis-server --dir /data --port 0 --unixsocket /tmp/socket --appendonly yes "
        "--appendfsync always --auto-aof-rewrite-min-size 64kb --auto-aof-rewrite-percentage 10",
        "redis-cli -s /tmp/socket",
        ping="incr ping",
        fill="ping",
        write="""eval "redis.call('"'sadd'"', '"'log'"', ARGV[1]); """
        """return redis.call('"'incr'"', '"'n'"')" 0 &""",
        counts="scard log\nget n\nget n",
    ),
    "sqlite3": Database(
        "sqlite3 /data/db 'pragma journal_mode = wal'",
        "true",
        "sqlite3 -cmd '.output /dev/null' -cmd 'pragma mmap_size = 1000000000' "
        "-cmd 'pragma wal_autocheckpoint = 20' -cmd .output /data/db",
        check="pragma integrity_check;",
    ),
}


def _started(database: Database) -> str:
    """Return a script that starts the server, waits for it, and defines the command `ask`."""
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"))
    return f"""
export PATH=$PATH:{postgres}:/usr/bin:/usr/sbin HOME=/tmp
ask() {{ echo "$1" | {database.client}; }}
[ -n "$(ls /data)" ] || {database.create}
{{ {database.serve} || kill $$; }} &
trap 'exit 1' TERM
until ask "{database.ping}" 2>/dev/null | grep -q '^[0-9]'; do sleep 0.05; done
"""


def writing(database: Database) -> str:
    """Return a script that writes without end, and adds a line to /out/acknowledged for each."""
    writes = f"seq 20000000 | sed 's/.*/{database.write}/' | {database.client}"
    return f'{_started(database)}ask "{database.fill}"; {writes} >/out/acknowledged'


def acknowledged(out: Path) -> int:
    path = out / "acknowledged"
    return path.read_text().count("\n") if path.exists() else 0


def examining(database: Database) -> str:
    """Return a script that starts the database on a copy, for `writes_in_copy`."""
    return f'{_started(database)}ask "{database.counts}{database.check}" >/out/result'


def writes_in_copy(database: Database, out: Path) -> int:
    """Assert that the examined copy is consistent, and return the number of its writes."""
    lines = (out / "result").read_text().lower().splitlines()
    (out / "result").unlink()
    assert len(set(lines[:3])) == 1, lines[:9]
    assert {line.split()[-1] for line in lines[3:]} == ({"ok"} if database.check else set()), lines
    return int(lines[2])
