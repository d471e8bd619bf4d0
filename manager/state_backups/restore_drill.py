"""Takes out of a restored state what would act in the original's name. Does no I/O.

Backups and the schedules of jobs stay off because of `BackupPlan.is_drill`.
"""

from msgspec.structs import replace

from common.model.alert import Alert
from common.model.base import Object
from common.model.certificates import AcmeAccount
from common.model.cluster import Cluster
from common.model.mounts import Mount
from common.model.node import Availability
from common.model.service import JobStatus, Service
from common.model.task import Task, TaskSpec
from common.model.volume import ClusterVolume
from manager.specs import extensions
from manager.store.new_fields import NEWEST
from manager.store.view import View


def sanitize_for_drill(view: View, object: Object) -> Object | None:
    """Return `object` as a drill has it, or None if it has no such object."""
    match object:
        case Alert():
            return None
        case AcmeAccount():
            return replace(object, is_off=True)
        case ClusterVolume():  # a plugin would take the original's disk away from it
            spec = replace(object.spec, availability=Availability.DRAIN)
            return replace(object, spec=spec, publish_status=())
        case Cluster():  # an earlier manager would not know that this is a drill
            return replace(object, release=NEWEST)
        # The new nodes would repeat the last run of a job, or complete it.
        case Task() if _is_scheduled(view.get(Service, object.service_id)):
            return None
        case Task():
            return replace(object, spec=_protect_file_servers(object.spec))
        case Service():
            if (status := object.job_status) is not None and _is_scheduled(object):
                status = JobStatus(job_iteration=status.job_iteration)
            template = _protect_file_servers(object.spec.task_template)
            return replace(
                object, job_status=status, spec=replace(object.spec, task_template=template)
            )
    return object


def _protect_file_servers(spec: TaskSpec) -> TaskSpec:
    """Make the volumes read-only whose files the original uses at the same time."""
    if (container := spec.container_spec) is None:
        return spec
    mounts = (replace(one, read_only=True) if _is_remote(one) else one for one in container.mounts)
    return replace(spec, container_spec=replace(container, mounts=tuple(mounts)))


def _is_remote(mount: Mount) -> bool:
    if (driver := mount.volume_options.driver_config if mount.volume_options else None) is None:
        return False
    device = driver.options.get("device", "")  # [HOST]:PATH or //HOST/SHARE
    return driver.name not in ("", "local") or ":" in device or device.startswith("//")


def _is_scheduled(service: Service | None) -> bool:
    return service is not None and extensions.parse_stored(service.spec).schedule is not None
