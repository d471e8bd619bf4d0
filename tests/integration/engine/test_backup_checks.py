"""Tests that a check starts a service on its backup, and that production does not notice."""

import os
import socket
from pathlib import Path

import pytest

from common.errors import Conflict
from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount, VolumeOptions
from common.model.task import SECOND, HealthConfig
from common.protocol.backups import CHECK, CREATE, BackupVolume
from tests.support.backups.backup_node import backup_node, described
from worker.backups import backup_verification
from worker.backups.restore_test_container import SERVICE_NAME
from worker.engine.model.container import TmpfsFile

pytestmark = pytest.mark.root
# Succeeds only on the backup's files, with the task's settings, and without a way to production.
WORK = """set -ex
[ "$(cat /data/table /run/secrets/key /ro/settings /conf)$MODE$(id -u)" = oldkeyroconfx7 ]
[ ! -e /api.sock ]; grep -q '^127.0.0.1.db$' /etc/hosts
echo x >/data/table; echo x >/conf; touch /rw/log /other/log /data/ready; exec sleep 100
"""


async def test_a_check_tries_a_copy_of_the_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_verification, "RUNNING_S", 1.0)
    host = tmp_path / "host"
    for directory in ("ro", "rw"):
        (host / directory).mkdir(parents=True)
    (host / "ro/settings").write_text("ro")
    (host / "conf").write_text("conf")
    with socket.socket(socket.AF_UNIX) as api:
        api.bind(str(host / "s"))
    mounts = (
        Mount(source="db", target="/data"),
        Mount(source="other", target="/other"),
        Mount(type="bind", source=f"{host}/ro", target="/ro", read_only=True),
        Mount(type="bind", source=f"{host}/s", target="/api.sock", read_only=True),
        Mount(type="bind", source=f"{host}/rw", target="/rw"),
        Mount(type="bind", source=f"{host}/conf", target="/conf"),
    )
    async with backup_node(tmp_path) as node:
        engine = node.node.engine
        data, other = await node.volume("db", table=b"old"), await node.volume("other")
        for path in (data, other, data / "table", host / "conf", host / "rw"):
            os.chown(path, 7, 7)
        await node.do(CREATE)
        wanted = (BackupVolume(name="db", snapshot=(await node.save("db")).snapshots[0]),)
        (data / "table").write_text("new")

        async def task(name: str, script: str, test: str = "", user: str = "0") -> str:
            health = HealthConfig(test=("CMD-SHELL", test), interval=SECOND // 5, retries=10)
            body = ContainerCreate(
                image="busybox",
                cmd=("sh", "-c", script),
                user=user,
                env=("MODE=x",),
                labels={SERVICE_NAME: name},
                healthcheck=health if test else None,
                host_config=HostConfig(mounts=mounts),
            )
            ref = await engine.create(body, owner=name, files=(TmpfsFile("/run/secrets/key"),))
            await engine.write_tmpfs_files(ref, [b"key"])
            return name

        good = (
            await task("db", WORK, "[ -e /data/ready ]", user="7"),
            await task("plain", "touch /other/x /rw/x && exec sleep 100"),
        )
        before = [described(path) for path in (data, other, host)]
        assert (await node.do(CHECK, volumes=wanted, task_ids=good)).notes == (
            "db became healthy on the backup",
            "plain ran on the backup for 1 s; it has no health check",
        )
        for bad, error in (
            (await task("dies", "echo torn page; exit 3"), "exited with code 3.*torn page"),
            (
                await task("sick", "sleep 100", "echo no table; false"),
                "not become healthy.*no table",
            ),
        ):
            with pytest.raises(Conflict, match=error):
                await node.do(CHECK, volumes=wanted, task_ids=(bad,))
        assert [described(path) for path in (data, other, host)] == before
        assert [volume.name for volume in engine.volumes.records()] == ["db", "other"]


async def test_a_database_gets_its_journal_and_the_time_to_recover(tmp_path: Path) -> None:
    """The server's check fails until it has done so twice, which is more than its retries."""
    server = "cat /app/app.db-wal >/tmp/rows && exec sleep 100"
    test = "echo >>/tmp/tries; [ $(wc -l </tmp/tries) -gt 2 ] && grep -q committed /tmp/rows"
    async with backup_node(tmp_path) as node:
        files = {"app.db": b"old", "app.db-wal.kept": b"committed"}
        data = await node.volume("db", **files)
        for name in files:
            os.utime(data / name, ns=(SECOND, SECOND))
        (data / "postgres").write_text(f"#!/bin/sh\n{server}\n")
        (data / "postgres").chmod(0o755)
        await node.do(CREATE)
        wanted = (BackupVolume(name="db", snapshot=(await node.save("db")).snapshots[0]),)
        file = Mount(
            source="db", target="/app/app.db", volume_options=VolumeOptions(subpath="app.db")
        )
        body = ContainerCreate(
            image="busybox",
            cmd=("/data/postgres",),
            labels={SERVICE_NAME: "db"},
            healthcheck=HealthConfig(test=("CMD-SHELL", test), interval=SECOND // 5, retries=1),
            host_config=HostConfig(mounts=(Mount(source="db", target="/data"), file)),
        )
        await node.node.engine.create(body, owner="db")
        done = await node.do(CHECK, volumes=wanted, task_ids=("db",))
        assert done.notes == ("db became healthy on the backup",)
