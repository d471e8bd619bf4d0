"""Tests how often the tasks that plan a restore start restic."""

import json
from unittest.mock import AsyncMock, Mock

from common.model.backups import Repository
from common.protocol.backups import LIST, MEASURE, BackupTask, BackupVolume
from worker.backups.restic_container import ResticOutput
from worker.backups.snapshot_tags import HOST
from worker.backups.task_runner import BackupTaskRunner

LISTED = {
    "id": "a" * 64,
    "time": "2026-01-01T00:00:00Z",
    "paths": ["/volumes/data"],
    "hostname": HOST,
    "tags": [f"size={10**9}", "room=4096"],
}


async def do(runner, action, **fields):
    repository = Repository(address="/backups", password="hunter2")
    return await runner.run(BackupTask(action=action, repository=repository, **fields), Mock())


async def test_a_node_lists_the_repository_only_for_a_snapshot_that_it_has_not_seen():
    host = Mock(run=AsyncMock(return_value=ResticOutput(json.dumps([LISTED]).encode(), "")))
    runner = BackupTaskRunner(host)
    [snapshot] = (await do(runner, LIST)).snapshots
    volumes = (BackupVolume(name="data", snapshot=snapshot),)
    assert (await do(runner, MEASURE, volumes=volumes)).needed_bytes == 4096
    assert host.run.await_count == 1

    assert (await do(BackupTaskRunner(host), MEASURE, volumes=volumes)).needed_bytes == 4096
    assert host.run.await_count == 2
