"""Decides what differs when a backup goes into another stack, such as staging. Does no I/O."""

from common.model.service import Service
from common.volumes import service_kind
from common.volumes.database_table import KAFKA, QUEUES, ZOOKEEPER, DatabaseKind
from manager.backups.restore.request import RestoreRequest
from manager.backups.restore.volume_selection import RestoreSelection
from manager.specs import local_volumes


def queue_reasons(request: RestoreRequest, selection: RestoreSelection) -> dict[str, str]:
    """Return why the restore of a whole stack leaves out each volume of its queues.

    The workers of the copy would run the other stack's jobs again, and send its mails.
    """
    if not selection.stack or request.source in ("", selection.stack):
        return {}
    kinds = set(QUEUES)
    if KAFKA in map(database_kind, selection.services):
        kinds.add(ZOOKEEPER)  # a broker refuses the ZooKeeper of another cluster
    reasons = {}
    for service in selection.services:
        if database_kind(service) not in kinds:
            continue
        for volume in local_volumes.volume_record_names(service):
            named = RestoreRequest(name=volume, version=request.version, source=request.source)
            reasons[volume] = (
                f"{service.spec.name} may hold queued jobs of {request.source}, which would run "
                f"again; to copy it anyway: {named.cli_command}"
            )
    return reasons


def database_kind(service: Service) -> DatabaseKind | None:
    # Queued jobs and passwords are in the files, whatever the label shoal.stateful says.
    image = service_kind.stored_settings(service.image_env)
    return service_kind.classify({}, service.spec.task_template.container_spec, image).database
