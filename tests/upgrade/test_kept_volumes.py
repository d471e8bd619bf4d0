"""Checks that an upgrade replaces no task for what 0.8.0 has left in its volumes."""

import contextlib
import json
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from lab import images, release
from lab.api import wait_until
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

OLD = "0.8.0"  # it judges each file alone, keeps PID files, and follows links
SERVER = b"""#!/bin/sh
[ -z "$CRASH" ] || { echo crash >/data/app.log; exit 1; }
[ -z "$PID_FILE" ] || { test ! -e "$PID_FILE" || exit 1; echo $$ >"$PID_FILE"; }
trap exit TERM; sleep 9999 & wait
"""


def database_files(directory: Path, rows: int, *, is_open: bool) -> dict[str, bytes]:
    """Return the files of a database. While it is open, its rows are in the journal."""
    directory.mkdir()
    with contextlib.closing(sqlite3.connect(directory / "app.db", isolation_level=None)) as db:
        db.execute("pragma journal_mode=wal")
        db.execute("create table orders (number)")
        db.executemany("insert into orders values (?)", [(row,) for row in range(rows)])
        if not is_open:
            db.close()
        return {path.name: path.read_bytes() for path in directory.iterdir()}


def image_archive(directory: Path, name: str, data: dict[str, bytes]) -> Path:
    program = "redis-server" if name.startswith("redis") else "server"
    files = {f"data/{file}": images.File(content) for file, content in data.items()}
    files[f"bin/{program}"] = images.File(SERVER, 0o755)
    layers = [images.base_layer(), images.layer(files, ("data",))]
    config = {"Cmd": [program], "Volumes": {"/data": {}}}
    return images.archive(directory / f"{name.replace(':', '-')}.tar", name, layers, config)


def compose_file(version: int, *, crashes: bool = False) -> str:
    def service(order: str = "stop-first", **keys: object) -> dict[str, Any]:
        update = {"monitor": "1s", "order": order}
        return {"image": f"app:{version}", "deploy": {"update_config": update}} | keys

    services = {
        "sqlite": service(),
        "pid": service(environment={"PID_FILE": "/data/server.pid"}),
        "redis": service(image="redis:7"),
        "aside": service("start-first", environment={"CRASH": "yes" if crashes else ""}),
        "link": service(volumes=["./public:/www/public:ro", "uploads:/www/storage"]),
    }
    # An attempt's files are set aside only if the old task goes on, and on the same node.
    services["aside"]["healthcheck"] = {"test": 'test -z "$$CRASH"', "interval": "1s"}
    services["aside"]["deploy"]["placement"] = {"constraints": ["node.role==manager"]}
    return json.dumps({"services": services, "volumes": {"uploads": {}}})


def test_tasks_stay_and_the_next_release_keeps_the_data(
    upgrade: Upgrade, releases: Path, tmp_path: Path
) -> None:
    def shoal(code: Path, *words: str, exit_code: int = 0) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *words],
            cwd=code,
            env=cluster.machines[0].shell_environment(),
            capture_output=True,
            text=True,
            timeout=240,
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout

    def deploy(code: Path, text: str, *services: str, exit_code: int = 0) -> None:
        file = project / "compose.yaml"
        file.write_text(text)
        words = "stack", "deploy", "--resolve-image", "never", "-f", str(file), "shop", *services
        shoal(code, *words, exit_code=exit_code)

    def inside(service: str, script: str) -> str:
        words = "service", "exec", f"shop_{service}", "sh", "-ec", script
        return shoal(release.PRESENT, *words).strip()

    def files_on_disk(pattern: str) -> list[Path]:
        return sorted(cluster.directory.glob(f"m?/state/volumes/{pattern}"))

    cluster, old = hide_from_machines(upgrade.cluster), releases / OLD
    upgrade.up(OLD, machines=2, managers=1)
    developers = database_files(tmp_path / "laptop", 1, is_open=True)
    contents = {"app:1": {"page": b"1"}, "app:2": {"page": b"2"} | developers, "redis:7": {}}
    cluster.load(*(image_archive(cluster.directory, *image) for image in contents.items()))
    project = laptop_directory(cluster) / "shop"
    for name in ("public/index.php", "storage/local.png"):
        (project / name).parent.mkdir(parents=True)
        (project / name).write_text("local")
    (project / "public/storage").symlink_to("../storage")

    deploy(old, compose_file(1))
    [database] = files_on_disk("shop_sqlite-data/_data")
    for name, content in database_files(tmp_path / "live", 500, is_open=False).items():
        (database / name).write_bytes(content)
    inside("redis", "echo jobs >/data/dump.rdb")
    inside("link", "echo photo >/www/storage/photo")
    deploy(old, compose_file(1, crashes=True), exit_code=1)
    set_aside = "shop_aside-data.set-aside*/_data/app.log"
    wait_until(lambda: bool(files_on_disk(set_aside)), "a volume that was set aside", 60)
    deploy(old, compose_file(1))
    logs = files_on_disk(set_aside)
    tasks = upgrade.tasks()

    for machine in upgrade.documented_order():
        upgrade.change(machine, PRESENT)
    upgrade.finish()
    assert upgrade.tasks() == tasks
    deploy(release.PRESENT, compose_file(1), "sqlite", "pid", "redis", "aside")
    assert upgrade.tasks() == tasks

    deploy(release.PRESENT, compose_file(2))
    assert {inside(name, "cat /data/page") for name in ("sqlite", "pid", "aside")} == {"2"}
    with contextlib.closing(sqlite3.connect(database / "app.db")) as db:
        assert db.execute("select count(*) from orders").fetchone() == (500,)
    assert inside("redis", "cat /data/dump.rdb") == "jobs"
    assert inside("link", "cat /www/public/storage/photo") == "photo"
    assert {log.read_text() for log in logs} == {"crash\n"}
