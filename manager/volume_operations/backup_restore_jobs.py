"""Finds and stops the cluster's own jobs for backups and restores. Does no I/O."""

from collections.abc import Iterable

from common.model.service import Service, VolumeSwap
from common.model.task import Task
from manager.orchestrator import job_time_limit
from manager.specs import extensions
from manager.specs.backup_job_names import backup_job_name
from manager.specs.local_volumes import volume_mounts
from manager.store.view import Tx, View


def is_backup_job(job: Service) -> bool:
    """Whether the cluster has created `job` for the backups of a service."""
    of = extensions.parse_stored(job.spec).backup_of
    return bool(of) and job.spec.name == backup_job_name(of)


def stop_backups(tx: Tx, services: Iterable[Service], cause: str) -> None:
    """End the unfinished backups of `services` as failed, because of `cause`.

    They are not tried again afterwards: the files of a service that needed a restore must not
    become its newest backup before that is due.
    """
    for service in services:
        for job in filter(
            is_backup_job, tx.find(Service, name=backup_job_name(service.spec.name).lower())
        ):
            for task in job_time_limit.interrupt_tasks(tx.find(Task, service_id=job.id), cause):
                tx.put(task)


def find_restore_job(view: View, swaps: Iterable[VolumeSwap]) -> Service | None:
    """Return the job that fills the new volumes of `swaps`, or has filled them."""
    volumes = {swap.new_name for swap in swaps}
    for job in view.all(Service):
        if job.pending_delete or not extensions.parse_stored(job.spec).backup_of:
            continue
        if any(mount.source in volumes for mount in volume_mounts(job.spec.task_template)):
            return job
    return None


def has_ended(view: View, job: Service) -> bool:
    return any(task.status.state.has_ended for task in view.find(Task, service_id=job.id))
