"""Backs up volumes as they are at one moment."""

import datetime as dt
import time
from collections.abc import Sequence
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.disk.disk_usage import disk_usage
from common.errors import Conflict, Invalid
from common.model.backups import Snapshot, VolumeAge
from common.protocol.backups import BackupResult, BackupTask, BackupVolume
from worker.backups import restic_errors
from worker.backups.kept_copies import KeptCopies
from worker.backups.restic import Restic
from worker.backups.staging import StagedVolumes, stage_volumes
from worker.backups.staging_copy import LastBackup
from worker.volumes.directories import MOVED_BY
from worker.volumes.volume_service import VolumeService

ATTEMPTS = 4


async def back_up_volumes(
    restic: Restic, task: BackupTask, known: dict[str, tuple[str, LastBackup]], kept: KeptCopies
) -> BackupResult:
    """Make a snapshot of each volume of `task` that is not refused.

    `known` has the repository and the times of each volume's last backup, and is updated.
    """
    engine = restic.host.engine
    made_at = task.made_at
    if made_at is None:
        raise Invalid("a backup needs a time")
    await restic.host.check_prerequisites(task.repository)  # before anything is paused
    refused = {
        v.name: why for v in task.volumes if (why := _backup_blocker(engine.volumes, v.name))
    }
    present = [volume for volume in task.volumes if volume.name not in refused]
    if not present:
        return BackupResult(refused=refused)
    to_copy: set[Path] = set()
    paused_s = 0.0
    names = [volume.name for volume in present]
    address = task.repository.address
    before = {name: known.pop(name) for name in names if name in known}
    last = {name: times for name, (to, times) in before.items() if to == address}
    for _ in range(ATTEMPTS):
        async with stage_volumes(
            engine,
            names,
            task.pause_s,
            to_copy,
            last,
            restic.host.make_room,
            kept,
            task.keep_copy_s,
        ) as copy:
            paused_s = max(paused_s, copy.paused_s)
            empty = await read_in_thread(_without_data, copy.directory, present)
            filled = [volume for volume in present if volume.name not in empty]
            saved = [await _save(restic, task, made_at, copy, volume) for volume in filled]
            ids = [snapshot.id for snapshot in saved]
            changed = await copy.changed_files() if ids and copy.has_links else set()
        now_ns = time.time_ns()
        if not changed:
            if ids and (copy.has_links or task.verify):
                await restic.mark_finished(ids)
            made = LastBackup(copy.copied_ns, now_ns, copy.inodes)
            known |= {volume.name: (address, made) for volume in filled}
            return BackupResult(
                snapshots=tuple(saved),
                refused=refused | empty,
                sent_bytes=restic.sent_bytes,
                needed_bytes=copy.needed_bytes,
                paused_s=paused_s,
                ages={
                    volume.saved_as or volume.name: await _age(engine.volumes, copy, volume.name)
                    for volume in filled
                },
            )
        to_copy |= changed
        last = {
            name: times._replace(unlinked_ns=now_ns) for name, times in copy.true_mtimes.items()
        }
        try:
            await restic.discard(ids)
        except restic_errors.ResticFailed as error:
            if error.cause is not restic_errors.LOCKED:
                raise
            last = {}  # they stay unfinished until old versions are removed
    raise Conflict(
        f"old files such as {min(changed).name} were changed during each of {ATTEMPTS} attempts to "
        "back them up; try again"
    )


async def _save(
    restic: Restic,
    task: BackupTask,
    made_at: dt.datetime,
    copy: StagedVolumes,
    volume: BackupVolume,
) -> Snapshot:
    """Send the staged copy of `volume` to the repository."""
    snapshot = Snapshot(
        id="",
        name=volume.saved_as or volume.name,
        made_at=made_at,
        size=0,
        stack=volume.stack,
        key=volume.key,
        cluster_id=task.cluster_id,
        plan_id=task.plan_id,
        is_interim=task.is_interim,
    )
    # Links give old files a new ctime each time, so restic would read them all.
    by_mtime = copy.has_links and volume.name in copy.true_mtimes
    return await restic.backup(
        copy.directory / volume.name,
        snapshot,
        unfinished=copy.has_links,
        by_mtime=by_mtime,
        verify=task.verify,
    )


async def _age(volumes: VolumeService, copy: StagedVolumes, name: str) -> VolumeAge:
    was_brought = await read_in_thread((volumes.root / name / MOVED_BY).exists)
    volume = volumes.get_record(name)
    return VolumeAge(
        created_at=None if was_brought or volume is None else volume.created_at,
        oldest_file=dt.datetime.fromtimestamp(copy.oldest_ns[name] / 1e9, dt.UTC),
        files=copy.files[name],
    )


def _backup_blocker(volumes: VolumeService, name: str) -> str:
    volume = volumes.get_record(name)
    if volume is None:
        return "the volume is not on this node"
    if not volume.is_plain_directory:
        return "the volume has a driver or options, so its files are not in its own directory"
    return ""


def _without_data(directory: Path, volumes: Sequence[BackupVolume]) -> dict[str, str]:
    return {
        volume.name: (
            "the volume has become empty; if that is intended, run: shoal backup run "
            f"--allow-empty {volume.name} {volume.name}"
        )
        for volume in volumes
        if not volume.may_be_empty and not disk_usage(directory / volume.name)
    }
