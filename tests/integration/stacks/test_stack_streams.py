"""Uses `stack exec`, `cp`, `port-forward` and `restart` from a laptop, through a follower."""

import contextlib
import os
import random
import signal

import pytest

from lab import stand_ins
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(500)]

COMPOSE = """
services:
  db:
    image: postgres:17
    command: [postgres, -F]
    environment: {POSTGRES_PASSWORD: sesame}
    volumes: [data:/var/lib/postgresql/data]
    deploy: {update_config: {monitor: 1ms}, placement: {constraints: [node.hostname==m3]}}
  web:
    build: bare
    user: "33:33"
    stop_signal: SIGKILL
    deploy: {replicas: 2, update_config: {monitor: 1ms}}
  app:
    build: bare
    stop_signal: SIGKILL
    volumes: [./app.db:/app/app.db, ./fixed.conf:/app/fixed.conf:ro, ./own.conf:/app/own.conf]
    deploy: {update_config: {monitor: 1ms}}
  migrate:
    build: bare
    command: [/busybox, "true"]
    deploy: {mode: replicated-job}
volumes: {data: {}}
"""
DOCKERFILE = 'FROM scratch\nCOPY . /\nCMD ["/busybox", "sleep", "9999"]'
KEPT = "source.local"  # a build context in the cache
TABLE = "create table t as select n, md5(n::text) from generate_series(1, 50000) n"


def copy_both_ways(shell: LaptopShell, name: str) -> None:
    shell.run(f"shoal stack cp shop files web:/{name}; shoal stack cp shop web.2:/{name} {name}")
    shell.run(f"diff -r --no-dereference files {name}")
    assert shell.run(f"shoal stack exec shop web /busybox stat -c %u /{name}/large") == "33\n"


def break_copies(shell: LaptopShell) -> None:
    assert "Could not find the file /no" in shell.run("shoal stack cp shop web:/no .", 1)
    assert "no directory /no" in shell.run("shoal stack cp shop files/large web:/no/", 1)
    assert "it has app, db, migrate, web" in shell.run("shoal stack cp shop www:/ .", 1)
    shell.run("echo old >old; shoal stack cp shop old db:/tmp/large; tar -cf a.tar -C files large")
    assert "damaged" in shell.run("head -c 99999 a.tar | shoal stack cp shop - db:/tmp", 1)
    assert shell.run("shoal stack cp shop db:/tmp/. - | tar -xO") == "old\n"


def copy_to_mounted_files(shell: LaptopShell) -> None:
    shell.run("mkdir data; echo copied >data/app.db")
    assert "Warning" not in shell.run("shoal stack cp shop data/. app:/app")
    shell.run("shoal stack exec shop app /busybox sh -c 'echo written >>/app/app.db'")
    assert "mounted read-only" in shell.run("shoal stack cp shop old app:/app/fixed.conf", 1)
    assert "ends with the task" in shell.run("shoal stack cp shop old app:/app/own.conf")
    assert shell.run("shoal stack cp shop app:/app/own.conf - | tar -xO") == "old\n"


def use_database(shell: LaptopShell, name: str) -> None:
    with shell.start("exec shoal stack port-forward shop db 0:5432") as tunnel:
        try:
            line = tunnel.stdout.readline()
            assert line.startswith("Forwarding 127.0.0.1:"), line
            url = f"postgresql://postgres:sesame@{line.split()[1]}"
            shell.run(f"psql {url} -c 'create database {name}'; pg_restore -j2 -d{url}/{name} dump")
            query = "-Atc 'select * from t order by n' | cksum"
            original = shell.run(f"shoal stack exec shop db psql -U postgres {query}")
            if name == "by_tls":  # the tunnel outlives a task
                shell.run("shoal stack restart shop db")
                wait_for_database(shell)
            assert shell.run(f"psql {url}/{name} {query}") == original
        finally:
            os.killpg(tunnel.pid, signal.SIGINT)


def fill_the_share_of_the_stack(shell: LaptopShell, admin_host: str) -> None:
    """Keep idle tunnels open until the stack has no slot left on the database's node."""
    with contextlib.ExitStack() as opened:
        for _ in range(2):
            tunnel = opened.enter_context(
                shell.start("exec shoal stack port-forward shop db 0:5432")
            )
            opened.callback(os.killpg, tunnel.pid, signal.SIGINT)
            port = tunnel.stdout.readline().split()[1].partition(":")[2]
            connect = f"for n in $(seq 32); do exec {{fd}}<>/dev/tcp/127.0.0.1/{port}; done"
            pool = opened.enter_context(shell.start(f"{connect}; exec sleep 999"))
            opened.callback(os.killpg, pool.pid, signal.SIGKILL)
        # An admin still gets in, and counts both ends of each connection to port 5432.
        count = "shoal stack exec shop db cat /proc/net/tcp | grep -c ':1538 .*01 0000'"
        as_admin = f"env -u DOCKER_TLS_VERIFY -u DOCKER_CERT_PATH SHOAL_HOST={admin_host}"
        wait_until(lambda: int(shell.run(f"{as_admin} {count} || true")) >= 128, "tunnels", 40)
        assert "which is its share" in shell.run("shoal stack exec shop db true", 1)


def wait_for_database(shell: LaptopShell) -> None:
    shell.run("shoal stack exec shop db sh -c 'until pg_isready -h 127.0.0.1; do sleep 0.2; done'")


@pytest.mark.release_check
def test_daily_work_over_ssh_and_with_a_role(cluster: Cluster) -> None:
    shell = LaptopShell(cluster)
    via = next(one for one in cluster.machines if one is not cluster.leader())
    shell.run("mkdir bare; cp $(which busybox) bare; echo 1 >bare/one")
    (shell.home / "bare/Dockerfile").write_text(DOCKERFILE)
    postgres = stand_ins.cached(stand_ins.postgres(), stand_ins.cache_directory())
    cluster.machine("m3").api.load(postgres)
    (shell.home / "compose.yaml").write_text(COMPOSE)
    shell.run("touch app.db; echo a=1 >fixed.conf; echo a=1 >own.conf")
    shell.run("mkdir -p files/a/empty; echo 1 >'files/a/ü b'; ln -s /etc files/link")
    (shell.home / "files/large").write_bytes(random.Random(1).randbytes(30_000_000))
    shell.environment["SHOAL_HOST"] = f"ssh://root@{via.ip}"
    paths = "--path ./app.db=volume --path ./own.conf=copy"
    shell.run(f"shoal stack deploy --resolve-image never {paths} shop")
    shell.run("shoal access add ci --role deploy --stack shop --out ci")
    wait_for_database(shell)
    (shell.home / "table.sql").write_text(TABLE)
    assert "add -i" in shell.run("shoal service exec shop_db psql -U postgres <table.sql")
    assert shell.run("shoal stack exec shop db psql -U postgres <table.sql") == "SELECT 50000\n"
    shell.run("shoal stack exec -T shop db -- pg_dump -U postgres -Fc >dump")
    shell.run("shoal stack exec shop db sh -c 'exit 7'", 7)
    shell.run("mv bare/one bare/two; shoal stack deploy --resolve-image never shop")
    shell.run("shoal stack exec shop web /busybox test -e /two -a ! -e /one")
    assert [one["Type"] for one in via.api.get("/v1.44/system/df")["BuildCache"]].count(KEPT) == 1
    via.api.post("/build/prune")
    assert KEPT not in str(via.api.get("/v1.44/system/df"))
    copy_both_ways(shell, "by_ssh")
    use_database(shell, "by_ssh")

    shell.environment |= {"SHOAL_HOST": f"tcp://{via.ip}:2376", "DOCKER_TLS_VERIFY": "1"}
    shell.environment["DOCKER_CERT_PATH"] = f"{shell.home}/ci"
    shell.run("until shoal stack ls; do sleep 0.5; done")
    shell.run("shoal stack kill -s HUP shop db")
    wait_until(lambda: "received SIGHUP" in shell.run("shoal stack logs shop db"), "a reload", 30)
    copy_both_ways(shell, "by_tls")
    break_copies(shell)
    copy_to_mounted_files(shell)
    use_database(shell, "by_tls")
    fill_the_share_of_the_stack(shell, f"ssh://root@{via.ip}")
    words = (
        "copy-to",
        "copy-from",
        "port-forward",
        "Port: 5432",
        "Path: /by_tls",
        "read-variables",
    )
    wait_until(lambda: all(w in str(via.api.get("/shoal/audit")) for w in words), "records", 30)

    # A restart replaces all tasks but the job's, and fails a copy that is under way.
    before = {one["ID"] for one in via.api.get("/tasks")}
    pipeline = "{ head -c1 >/dev/null; echo begun; read -u3; cat >/dev/null; }"
    copying = shell.start(f"exec 3<&0; shoal stack cp shop web:/ - | {pipeline}")
    assert copying.stdout.readline() == "begun\n"
    shell.run("shoal stack restart shop")
    new = [one["Status"]["State"] for one in via.api.get("/tasks") if one["ID"] not in before]
    assert new == ["running"] * 4
    assert shell.run("shoal stack cp shop app:/app/app.db - | tar -xO") == "copied\nwritten\n"
    assert "Error: " in copying.communicate("\n")[0]
    assert copying.returncode == 1
