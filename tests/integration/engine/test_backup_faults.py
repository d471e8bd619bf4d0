"""Tests that what counts as a good backup can be restored, with the oldest and newest restic."""

import asyncio
import os
import random
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.disk.disk_space import read_disk_space
from common.errors import Conflict, ShoalError
from common.host import restic
from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount
from common.protocol import backups as actions
from common.protocol.backups import BackupResult, BackupVolume
from manager.backups.repository import BackupTaskFailed
from tests.support.backups.backup_node import FIRST_NIGHT, BackupNode, backup_node
from tests.support.backups.restic_versions import each_restic
from worker.backups import snapshot_extraction, staging_copy

__all__ = ["each_restic"]
pytestmark = [pytest.mark.root, pytest.mark.timeout(180)]
NOISE = random.Random(1).randbytes(1 << 20)


@pytest.fixture
async def node(tmp_path: Path, each_restic: None) -> AsyncIterator[BackupNode]:
    async with backup_node(tmp_path) as node:
        await node.plain("init")
        yield node


async def save(node: BackupNode, **more: object) -> BackupResult:
    more = {"volumes": (BackupVolume(name="db"),), "made_at": FIRST_NIGHT} | more
    return await node.do(actions.SAVE, **more)


async def test_a_check_needs_the_data_of_a_database_and_no_room(node, monkeypatch):
    await node.volume("db", history=NOISE)
    wanted = (BackupVolume(name="db", snapshot=(await node.save("db")).snapshots[0]),)
    body = ContainerCreate(
        image="busybox",
        cmd=("postgres",),
        volumes={"/var/lib/postgresql/data": {}},
        host_config=HostConfig(mounts=(Mount(source="db", target="/var/lib/postgresql"),)),
    )
    engine = node.node.engine
    mounts = engine.find(await engine.create(body, owner="task")).record.mounts
    [anonymous] = (point.name for point in mounts if point.anonymous)
    (engine.volumes.path(anonymous) / "PG_VERSION").write_text("17")
    for field in ("task_ids", "unstarted_task_ids"):
        with pytest.raises(Conflict, match="/var/lib/postgresql/data is in no backup"):
            await node.do(actions.CHECK, volumes=wanted, **{field: ("task",)})

    monkeypatch.setattr(
        snapshot_extraction, "read_disk_space", lambda at: read_disk_space(at)._replace(free=0)
    )
    assert "only read" in (await node.do(actions.CHECK, volumes=wanted)).notes[0]
    damage(node)
    with pytest.raises(ShoalError, match="is damaged"):
        await node.do(actions.CHECK, volumes=wanted)


def damage(node: BackupNode) -> Path:
    pack = max(node.directory.glob("data/*/*"), key=lambda path: path.stat().st_size)
    data = pack.read_bytes()
    pack.write_bytes(data[:1000] + bytes(8) + data[1008:])
    return pack


async def test_no_version_is_made_of_damaged_data_until_the_repair(node):
    table = await node.volume("db", table=NOISE) / "table"
    os.setxattr(table, "security.NTACL", b"only the machine's root may set it")
    os.setxattr(table.parent, "user.kind", b"heap")
    await save(node)
    pack = damage(node)
    with pytest.raises(BackupTaskFailed) as checked:
        await node.do(actions.CHECK_REPOSITORY, data_subset="1/1")
    with pytest.raises(BackupTaskFailed) as saved:
        await save(node, verify=True)
    assert checked.value.failure == saved.value.failure == actions.DAMAGED

    pack.unlink()  # as the guide says
    await node.plain("rebuild-index")
    await save(node, verify=True, made_at=FIRST_NIGHT.replace(day=2))
    _, last = (await node.do(actions.LIST)).snapshots
    await node.restore(back=last)
    back = node.node.engine.volumes.path("back") / "table"
    assert (back.read_bytes(), os.getxattr(back.parent, "user.kind")) == (NOISE, b"heap")


async def test_another_programs_lock_fails_no_backup_or_check(node, monkeypatch):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 0)
    os.utime(await node.volume("db", photo=NOISE) / "photo", (10**9, 10**9))
    other = await asyncio.create_subprocess_exec(
        *(
            restic.find_binary(),
            "--no-cache",
            "--repo",
            node.directory,
            "backup",
            "--stdin",
            "--quiet",
        ),
        env={"RESTIC_PASSWORD": node.repository.password},
        stdin=subprocess.PIPE,
    )
    try:
        while not any(node.directory.glob("locks/" + "?" * 64)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await save(node)
        assert len((await node.do(actions.LIST)).snapshots) == 1
        await node.do(actions.CHECK_REPOSITORY)
    finally:
        await other.communicate(b"end")
    await node.do(actions.FORGET)
    listing = await node.plain("snapshots")
    assert "/volumes/db" in listing
    assert "finish" not in listing


async def test_directories_that_change_places_are_read_again(node, monkeypatch):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 100_000)
    data = await node.volume("db", photo=NOISE)
    for name in ("live", "next"):
        (data / name).mkdir()
        (data / name / "f").write_text(name)
    for name in ("photo", "live/f", "next/f"):
        os.utime(data / name, (10**9, 10**9))
    run = node._tasks._host.run

    async def as_if_inodes_were_reused(repository, command):
        if "--ignore-ctime" in command.arguments:
            command = command._replace(arguments=[*command.arguments, "--ignore-inode"])
        return await run(repository, command)

    monkeypatch.setattr(node._tasks._host, "run", as_if_inodes_were_reused)
    await save(node)
    for old, new in (("live", "old"), ("next", "live"), ("old", "next")):
        (data / old).rename(data / new)
    await save(node, made_at=FIRST_NIGHT.replace(day=2))
    assert await node.plain("dump", "latest", "/volumes/db/live/f") == "next"
