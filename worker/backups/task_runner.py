"""Carries out a `BackupTask` of the leader."""

import os
from collections.abc import Callable

from common.asyncio_tasks import run_in_own_thread
from common.errors import NotSupported
from common.protocol import backups
from common.protocol.backups import BackupResult, BackupTask
from worker.backups import restic_errors, writable_layer_data
from worker.backups.backup_verification import check_volume_backups
from worker.backups.cluster_backup import ClusterStateFiles, back_up_cluster, check_cluster_backup
from worker.backups.container_pause import PauseLimitExceeded
from worker.backups.kept_copies import KeptCopies
from worker.backups.restic import Restic
from worker.backups.restic_container import ResticRunner
from worker.backups.staging_copy import LastBackup
from worker.backups.stop_reasons import find_stop_reason
from worker.backups.volume_restores import measure_restore_size, restore_volumes
from worker.backups.volume_snapshots import back_up_volumes

_FAILURES = {restic_errors.LOCKED: backups.LOCKED, restic_errors.DAMAGED: backups.DAMAGED}


class BackupTaskRunner:
    def __init__(self, host: ResticRunner, cluster: ClusterStateFiles | None = None) -> None:
        self._host = host
        self._cluster = cluster
        self._last_backups: dict[str, tuple[str, LastBackup]] = {}
        self._layout_tags: dict[str, tuple[str, ...]] = {}  # so that MEASURE need not list again
        self.kept = KeptCopies()
        host.engine.volumes.on_gone = self.kept.delete_for_volume

    async def run(self, task: BackupTask, progress: Callable[[int], None]) -> BackupResult:
        """Do `task`. `progress` gets the number of bytes so far. Raises ShoalError, OSError."""
        try:
            return await self._do(task, progress)
        except (restic_errors.ResticFailed, PauseLimitExceeded) as error:
            failure = backups.PAUSE_TOO_SHORT
            if isinstance(error, restic_errors.ResticFailed):
                failure = _FAILURES.get(error.cause, "")
            if not failure:
                raise
            return BackupResult(failure=failure, error=str(error))

    async def _do(self, task: BackupTask, progress: Callable[[int], None]) -> BackupResult:
        restic = Restic(self._host, task.repository, progress)
        match task.action:
            case backups.OPEN | backups.CREATE:
                id = await restic.open_repository(create=task.action == backups.CREATE)
                notes = await run_in_own_thread(lambda: self._notes_on(task.repository.address))
                return BackupResult(repository_id=id, notes=notes)
            case backups.LIST:
                found = tuple(await restic.snapshots())
                self._layout_tags = restic.layout_tags
                return BackupResult(snapshots=found, notes=tuple(restic.notes))
            case backups.SAVE:
                return await back_up_volumes(restic, task, self._last_backups, self.kept)
            case backups.SAVE_CLUSTER if self._cluster is not None:
                return await back_up_cluster(restic, task, self._cluster)
            case backups.CHECK_CLUSTER if self._cluster is not None:
                return await check_cluster_backup(restic, task, self._cluster)
            case backups.MEASURE:
                restic.layout_tags = self._layout_tags
                return BackupResult(needed_bytes=await measure_restore_size(restic, task.volumes))
            case backups.RESTORE:
                await restore_volumes(restic, task.volumes)
                for volume in task.volumes:
                    if volume.replaces:
                        reason = await find_stop_reason(restic.host.engine, volume)
                        return BackupResult(stop_reason=reason.encode(errors="replace").decode())
            case backups.CHECK:
                return BackupResult(notes=await check_volume_backups(restic, task))
            case backups.CHECK_REPOSITORY:
                await restic.check(task.data_subset)
            case backups.FORGET:
                await restic.forget(set(task.snapshot_ids), task.plan_id)
            case backups.PRUNE:
                await restic.prune()
            case backups.UNLOCK:
                await self._host.unlock(task.repository)
            case backups.FIND_DATA:
                paths = await writable_layer_data.data_paths_by_task(
                    self._host.engine, set(task.task_ids)
                )
                return BackupResult(layer_data={id: tuple(own) for id, own in paths.items()})
            case _:
                raise NotSupported(f"this node cannot {task.action} backups; update it")
        return BackupResult()

    def _notes_on(self, address: str) -> tuple[str, ...]:
        state = self._host.config.state_dir
        if address.startswith("/") and os.stat(address).st_dev == os.stat(state).st_dev:
            return (
                f"{address} is on the same disk as {state}, so the backups would be lost with this "
                "machine: use a file server, SFTP or S3",
            )
        return ()
