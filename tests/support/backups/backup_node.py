"""A real engine that does the leader's backup tasks with the machine's restic."""

import asyncio
import contextlib
import datetime as dt
import os
import stat
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from common.host import restic
from common.model.backups import Repository, Snapshot
from common.model.image import ImageConfig
from common.protocol import backups
from common.protocol.backups import BackupResult, BackupTask, BackupVolume
from manager.backups.repository import BackupTaskFailed
from tests.support.backups.cheap_keys import make_key_cheap
from tests.support.fakes.fake_node import EngineNode, engine_node
from worker.backups.restic_container import IMAGE, ResticRunner
from worker.backups.scratch_dirs import scratch_root
from worker.backups.task_runner import BackupTaskRunner

FIRST_NIGHT = dt.datetime(2026, 3, 1, 3, tzinfo=dt.UTC)


class BackupNode:
    def __init__(self, node: EngineNode, directory: Path) -> None:
        self.node = node
        self.directory = directory  # of the repository, unless a test sets another one
        self.repository = Repository(address=str(directory), password="a password of the test")
        self.copied: list[int] = []
        self._nights = 0
        self.restic = ResticRunner(node.engine, cast(Any, node.images), node.config)
        self._tasks = BackupTaskRunner(self.restic)
        self.kept = self._tasks.kept

    async def do(self, action: str, **fields: Any) -> BackupResult:
        """Run a task, and raise its failure as the leader does."""
        fields = {"repository": self.repository, "cluster_id": "c1", "plan_id": "p1", **fields}
        task = BackupTask(action=action, **fields)
        result = await self._tasks.run(task, self.copied.append)
        if result.failure:
            raise BackupTaskFailed(result.failure, result.error)
        if action == backups.CREATE and task.repository.address == str(self.directory):
            make_key_cheap(self.directory, task.repository.password)
        return result

    async def volume(self, name: str, **files: bytes) -> Path:
        await self.node.engine.volumes.create(name)
        path = self.node.engine.volumes.path(name)
        for file, data in files.items():
            (path / file).write_bytes(data)
        return path

    async def save(self, *volumes: str | BackupVolume) -> BackupResult:
        """Back up the volumes, a day later than the last time. The snapshots have their ids."""
        made_at, self._nights = FIRST_NIGHT + dt.timedelta(self._nights), self._nights + 1
        wanted = tuple(BackupVolume(name=v) if isinstance(v, str) else v for v in volumes)
        result = await self.do(backups.SAVE, volumes=wanted, made_at=made_at, pause_s=10.0)
        listed = (await self.do(backups.LIST)).snapshots if result.snapshots else ()
        found = {replace(one, id=""): one for one in listed}
        return replace(result, snapshots=tuple(found[replace(s, id="")] for s in result.snapshots))

    async def restore(self, **snapshots: Snapshot) -> None:
        wanted = (BackupVolume(name=k, stack="shop", snapshot=v) for k, v in snapshots.items())
        await self.do(backups.RESTORE, volumes=tuple(wanted))

    async def plain(self, *arguments: str | Path) -> str:
        """Run restic as a user would, on the repository in `directory`."""
        done = await asyncio.to_thread(  # noqa: TID251
            subprocess.run,
            [restic.find_binary(), "--no-cache", "--repo", self.directory, *arguments],
            env={"RESTIC_PASSWORD": self.repository.password},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def leftovers(self) -> list[str]:
        """Return the containers and scratch files that tasks have left."""
        engine, scratch = self.node.engine, scratch_root(self.node.engine)
        found = [one.name for one in engine.list(all=True) if one.name.startswith("shoal-")]
        found += [path.name for path in engine.volumes.root.glob(".*.incoming")]
        return found + (os.listdir(scratch) if scratch.exists() else [])


@contextlib.asynccontextmanager
async def backup_node(base: Path) -> AsyncIterator[BackupNode]:
    if not restic.find_binary():
        pytest.skip("restic is missing")
    async with engine_node(base) as node:
        layers = base / "empty", base / "empty-top"
        for directory in (*layers, base / "repository"):
            directory.mkdir()
        node.images.add(IMAGE, layers, ImageConfig())
        cast(Any, node.images).on_use = lambda image_id: None
        cast(Any, node.networks).inspect = lambda name: {"Name": name, "Id": name}
        made = BackupNode(node, base / "repository")
        yield made
        assert made.leftovers() == []


def described(top: Path) -> dict[str, object]:
    """Return all that a restore must bring back of a directory."""
    found: dict[str, object] = {}
    for path in (top, *top.rglob("*")):
        info = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(info.st_mode) else b""
        link = os.readlink(path) if path.is_symlink() else ""
        names = [] if link else os.listxattr(path)
        attributes = {name: os.getxattr(path, name) for name in names}
        owner = info.st_uid, info.st_gid
        found[str(path.relative_to(top))] = info.st_mode, owner, content, link, attributes
    return found
