"""Saves the directory with the cluster's state and shared images, and gets it back."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Protocol

from common.errors import Invalid
from common.model.backups import CLUSTER, Snapshot
from common.protocol.backups import BackupResult, BackupTask
from worker.backups.restic import Restic
from worker.backups.scratch_dirs import scratch_directory
from worker.backups.snapshot_extraction import extract_snapshot


class ClusterStateFiles(Protocol):
    """Knows what the directory contains; see `node/membership/cluster_backup_files.py`."""

    async def write(self, directory: Path) -> tuple[str, ...]: ...
    async def check(self, directory: Path) -> tuple[str, ...]: ...


async def back_up_cluster(
    restic: Restic, task: BackupTask, files: ClusterStateFiles
) -> BackupResult:
    if task.made_at is None:
        raise Invalid("a backup needs a time")
    wanted = Snapshot(
        id="",
        name=CLUSTER,
        made_at=task.made_at,
        size=0,
        cluster_id=task.cluster_id,
        plan_id=task.plan_id,
        is_interim=task.is_interim,
    )
    async with scratch_directory(restic.host.engine, "cluster-") as directory:
        notes = await files.write(directory)
        saved = await restic.backup(directory, wanted, verify=task.verify)
    if task.verify:
        await restic.mark_finished([saved.id])
    return BackupResult(snapshots=(saved,), sent_bytes=restic.sent_bytes, notes=notes)


async def check_cluster_backup(
    restic: Restic, task: BackupTask, files: ClusterStateFiles
) -> BackupResult:
    if len(task.volumes) != 1 or (snapshot := task.volumes[0].snapshot) is None:
        raise Invalid("a check of the cluster needs one snapshot")
    async with extract_cluster_backup(restic, snapshot) as directory:
        return BackupResult(notes=await files.check(directory))


@contextlib.asynccontextmanager
async def extract_cluster_backup(restic: Restic, snapshot: Snapshot) -> AsyncIterator[Path]:
    """Yield a scratch directory with the files of `snapshot`."""
    async with scratch_directory(restic.host.engine, "cluster-") as directory:
        await extract_snapshot(restic, snapshot, directory / "cluster")
        yield directory / "cluster"
