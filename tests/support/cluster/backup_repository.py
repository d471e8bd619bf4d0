"""Takes the place of restic on all nodes. It saves and restores the real files of volumes."""

import asyncio
from collections.abc import Mapping

import pytest

from common.errors import Conflict
from common.model.backups import CLUSTER, Snapshot
from common.model.extension_labels import STACK
from common.protocol import backups as actions
from common.protocol.backups import BackupResult, BackupTask, BackupVolume
from tests.support.cluster.daemon_process import current_machine
from worker.backups.task_runner import BackupTaskRunner

STEP_S = 0.1  # before and after a volume is restored


class BackupRepository:
    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.snapshots: list[Snapshot] = []
        self.damaged: set[str] = set()  # ids of snapshots
        self._files: dict[str, Mapping[str, bytes]] = {}  # by the id of the snapshot
        patch.setattr(BackupTaskRunner, "run", self._run)

    def add(self, snapshot: Snapshot, files: Mapping[str, bytes]) -> None:
        self.snapshots.append(snapshot)
        self._files[snapshot.id] = files

    async def _run(self, task: BackupTask, _: object) -> BackupResult:
        snapshots = []
        match task.action:
            case actions.LIST:
                snapshots = self.snapshots
            case actions.SAVE:
                snapshots = [self._save(task, volume, _read(volume)) for volume in task.volumes]
            case actions.SAVE_CLUSTER:
                snapshots = [self._save(task, BackupVolume(name=CLUSTER), {})]
            case actions.RESTORE:
                for volume in task.volumes:
                    await self._restore(volume)
            case actions.FORGET:
                self.snapshots = [
                    each for each in self.snapshots if each.id not in task.snapshot_ids
                ]
        return BackupResult(snapshots=tuple(snapshots), repository_id="repository")

    def _save(self, task: BackupTask, volume: BackupVolume, files: Mapping[str, bytes]) -> Snapshot:
        assert task.made_at is not None
        snapshot = Snapshot(
            id=f"{len(self._files):064x}",
            name=volume.saved_as or volume.name,
            key=volume.key,
            made_at=task.made_at,
            size=sum(map(len, files.values())),
            stack=volume.stack,
            cluster_id=task.cluster_id,
            plan_id=task.plan_id,
            is_interim=task.is_interim,
        )
        self.add(snapshot, files)
        return snapshot

    async def _restore(self, volume: BackupVolume) -> None:
        assert volume.snapshot is not None
        volumes = current_machine().daemon.engine.volumes
        await asyncio.sleep(STEP_S)
        if volume.snapshot.id in self.damaged or volumes.has(volume.name):
            raise Conflict("it cannot be restored")
        await volumes.create(volume.name, labels={STACK: volume.stack} if volume.stack else {})
        for name, data in self._files[volume.snapshot.id].items():
            path = volumes.path(volume.name) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        await asyncio.sleep(STEP_S)


def _read(volume: BackupVolume) -> dict[str, bytes]:
    top = current_machine().daemon.engine.volumes.path(volume.name)
    files = (path for path in top.rglob("*") if path.is_file())
    return {str(path.relative_to(top)): path.read_bytes() for path in files}
