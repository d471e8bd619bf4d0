"""Shows that backups can be used: restores them into scratch space, and starts services on them."""

import secrets
from collections.abc import Collection
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.errors import Conflict, NotFound, ShoalError
from common.protocol.backups import BackupTask
from common.waiting import at_most
from worker.backups import writable_layer_data
from worker.backups.missing_data_check import (
    describe_missing_data,
    describe_missing_layer_data,
    has_volume_data,
    running_database,
)
from worker.backups.restic import Restic
from worker.backups.restic_container import ResticRunner, remove_container
from worker.backups.restore_test_container import (
    SERVICE_NAME,
    copy_permissions,
    restore_test_config,
)
from worker.backups.snapshot_extraction import check_disk_space
from worker.backups.volume_restores import restore_to_scratch
from worker.engine import task_journals
from worker.engine.engine import Engine
from worker.engine.filesystem.tmpfs_files import TmpfsFiles
from worker.engine.logs.container_logs import LogQuery
from worker.engine.model.container import BUILD, ContainerRecord
from worker.volumes.cancellation_shield import run_uninterrupted

RUNNING_S = 10.0  # how long a service without a health check must keep running
HEALTHY_S = 900.0  # except for a database, the check's own settings end the wait much earlier
_LOG_LINES, _LOG_MAX = 10, 1000


async def check_volume_backups(restic: Restic, task: BackupTask) -> tuple[str, ...]:
    """Return what the check has shown. Raises ShoalError if a backup or a service fails."""
    host, snapshots = restic.host, {v.name: v.snapshot for v in task.volumes if v.snapshot}
    sizes = {name: one.size for name, one in snapshots.items()}
    meant = {*task.task_ids, *task.unstarted_task_ids}
    in_layers = await writable_layer_data.data_paths_by_task(host.engine, meant)
    for container in (one for one in host.engine.list(all=True) if one.task_id in meant):
        lack = await read_in_thread(describe_missing_data, container.record, sizes)
        in_layer = in_layers.get(container.task_id, {})
        if lack := lack or describe_missing_layer_data(container.record, sizes, in_layer):
            raise Conflict(
                f"{_service_of(container.record)} would not come back: {lack}. If that is "
                "intended, give the service the label shoal.backup.check=files"
            )
    try:
        await check_disk_space(restic, host.engine.volumes.root, list(snapshots.values()))
    except Conflict as error:
        for snapshot in snapshots.values():
            await restic.verify_snapshot(snapshot.id)
        return (f"warning: all files were only read, and no service was started, as {error}",)
    # The copy would see the wrong owners, because only volumes are mounted with mapped ids.
    is_remapped = bool(host.config.userns_remap and task.task_ids)
    task_ids = () if is_remapped else task.task_ids
    why = ", because this node has userns_remap" if is_remapped else ""
    # Taken first, because an update may remove the containers while the files are restored.
    originals = [await _original(host, task_id) for task_id in task_ids]
    async with restore_to_scratch(restic, task.volumes) as scratch:
        notes = [
            await _try(host, record, contents, scratch, sizes)
            if has_volume_data(record, sizes)
            else f"{_service_of(record)} was not started, as the backup is empty"
            for record, contents in originals
        ]
    return tuple(notes) or (f"all files were restored; no service was started on them{why}",)


def _service_of(record: ContainerRecord) -> str:
    return (record.config.labels or {}).get(SERVICE_NAME, record.name)


async def _original(host: ResticRunner, task_id: str) -> tuple[ContainerRecord, list[bytes]]:
    """Return the record of a task's container, and its secrets and configs."""
    found = [one.record for one in host.engine.list(all=True) if one.task_id == task_id]
    if not found:
        raise NotFound(f"task {task_id} has no container on this node any more; try again")
    directory = TmpfsFiles(host.config.run_dir / "files").directory(found[0].id)
    paths = [directory / str(number) for number in range(len(found[0].files))]
    return found[0], await read_in_thread(lambda: [path.read_bytes() for path in paths])


async def _try(
    host: ResticRunner,
    record: ContainerRecord,
    contents: list[bytes],
    scratch: Path,
    volumes: Collection[str],
) -> str:
    engine, name = host.engine, f"shoal-backup-check-{secrets.token_hex(6)}"
    service = _service_of(record)

    async def start() -> None:
        body = await run_in_thread_shielded(
            restore_test_config, record, scratch, volumes, host.config.run_dir
        )
        # The next daemon removes a container of BUILD if this one dies.
        await engine.create(body, name, owner=BUILD, files=record.files)
        plain = {volume.name for volume in engine.volumes.records() if volume.is_plain_directory}
        await run_in_thread_shielded(copy_permissions, record, engine.find(name).record, plain)
        if contents:
            await engine.write_tmpfs_files(name, contents)
        await task_journals.place_kept(engine, engine.find(name))
        await engine.start(name)

    try:
        try:
            await run_uninterrupted(start())
        except (ShoalError, OSError) as error:
            raise Conflict(f"cannot start {service} on the backup: {error}") from error
        return await _verdict(engine, name, service, running_database(record) is not None)
    finally:
        await run_uninterrupted(remove_container(engine, name))


async def _verdict(engine: Engine, name: str, service: str, is_database: bool) -> str:
    copy = engine.find(name)
    has_check = bool(copy.health)
    # To a database, a backup is a crash, and its recovery may outlast the check's retries.
    final = ("healthy",) if is_database else ("healthy", "unhealthy")
    async with at_most(HEALTHY_S if has_check else RUNNING_S):
        await copy.wait_until(lambda trial: not trial.has_process or trial.health in final)
    if not copy.has_process:
        failure = "ran out of memory" if copy.oom_killed else f"exited with code {copy.exit_code}"
    elif not has_check:
        return f"{service} ran on the backup for {RUNNING_S:g} s; it has no health check"
    elif copy.health == "healthy":
        return f"{service} became healthy on the backup"
    else:
        said = copy.probes[-1].output.strip()[-200:] if copy.probes else ""
        failure = "did not become healthy" + (f" ({said})" if said else "")
    lines = [line.data async for line in engine.streams.logs(name, LogQuery(tail=_LOG_LINES))]
    log = " | ".join(line.decode(errors="replace").strip() for line in lines)[-_LOG_MAX:]
    raise Conflict(
        f"on the backup, and without a network, {service} {failure}; "
        + (f"its log ends with: {log}" if log else "its log is empty")
        + ". If it needs other services, give it the label shoal.backup.check=files"
    )
