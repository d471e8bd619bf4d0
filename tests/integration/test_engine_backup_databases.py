"""Copies the volumes of real databases under writes, and starts a database from each copy.

SHOAL_BACKUPS is the number of copies of each database (default: 2). With SHOAL_BACKUP_PAUSE=0,
the writers are not paused, and the tests can fail. The containers run this computer's programs.
"""

import asyncio
import os
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from common.model.container import HostConfig
from tests.support.fake_node import engine_node
from tests.support.inside import begin
from worker.backups.staging import staged

BACKUPS = int(os.environ.get("SHOAL_BACKUPS", "2"))
PAUSE_S = float(os.environ.get("SHOAL_BACKUP_PAUSE", "30"))
pytestmark = [pytest.mark.root, pytest.mark.timeout(60 + 30 * BACKUPS)]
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


def started(database: Database) -> str:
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


@pytest.mark.parametrize("program", DATABASES)
async def test_each_copy_starts_and_has_all_acknowledged_writes(
    tmp_path: Path, program: str
) -> None:
    database, out = DATABASES[program], tmp_path / "out"
    out.mkdir()
    out.chmod(0o777)
    async with engine_node(tmp_path) as node:
        engine = node.engine

        async def run(volume: str, script: str) -> str:
            await engine.volumes.create(volume)
            shutil.chown(engine.volumes.path(volume), NOBODY, NOBODY)
            host = HostConfig(
                binds=(*SYSTEM, f"{volume}:/data", f"{out}:/out"), tmpfs={"/tmp": "mode=1777"}
            )
            return await begin(node, started(database) + script, host, user=f"{NOBODY}:{NOBODY}")

        async def log(ref: str) -> str:
            return "".join([line.data.decode() async for line in engine.streams.logs(ref)])[-3000:]

        (out / "acknowledged").touch()
        (out / "acknowledged").chmod(0o666)
        writes = f"seq 20000000 | sed 's/.*/{database.write}/' | {database.client}"
        server = await run("data", f'ask "{database.fill}"; {writes} >/out/acknowledged')
        written = 0
        for number in range(BACKUPS):
            while (acknowledged := (out / "acknowledged").read_text().count("\n")) < written + 100:
                assert engine.find(server).live, await log(server)
                await asyncio.sleep(0.05)
            await engine.volumes.create("copy")
            async with staged(engine, ["data"], PAUSE_S) as copy:
                (copy.directory / "data").replace(engine.volumes.path("copy"))
            await engine.pause(server)  # only so that the copy starts sooner
            ref = await run("copy", f'ask "{database.counts}{database.check}" >/out/result')
            assert await engine.wait(ref) == 0, f"copy {number}: {await log(ref)}"
            lines = (out / "result").read_text().lower().splitlines()
            assert len(set(lines[:3])) == 1, f"copy {number}: {lines[:9]}"
            written = int(lines[2])
            assert written >= acknowledged, f"copy {number}"
            assert {line.split()[-1] for line in lines[3:]} == ({"ok"} if database.check else set())
            await engine.unpause(server)
            await engine.remove(ref)
            await engine.volumes.remove("copy")
