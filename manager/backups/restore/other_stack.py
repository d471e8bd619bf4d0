"""Decides what differs when a backup goes into another stack, such as staging. Does no I/O."""

import shlex
from collections.abc import Iterable, Iterator

from common.model.extension_labels import STACK
from common.model.service import Service
from common.volumes import service_kind
from common.volumes.database_table import KAFKA, MYSQL, POSTGRESQL, QUEUES, ZOOKEEPER, DatabaseKind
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
    if KAFKA in map(_database, selection.services):
        kinds.add(ZOOKEEPER)  # a broker refuses the ZooKeeper of another cluster
    reasons = {}
    for service in selection.services:
        if _database(service) not in kinds:
            continue
        for volume in local_volumes.volume_record_names(service):
            named = RestoreRequest(name=volume, version=request.version, source=request.source)
            reasons[volume] = (
                f"{service.spec.name} may hold queued jobs of {request.source}, which would run "
                f"again; to copy it anyway: {named.cli_command}"
            )
    return reasons


def password_advice(services: Iterable[Service]) -> Iterator[str]:
    """Yield the command that gives each database the passwords of its own variables."""
    for service in services:
        name = service.spec.name
        stack = service.spec.labels.get(STACK, "")
        if stack and _database(service) in (POSTGRESQL, MYSQL):
            words = ("shoal", "stack", "reset-password", stack, name.removeprefix(f"{stack}_"))
            yield f"to give {name} its own passwords, run: {shlex.join(words)}"


def _database(service: Service) -> DatabaseKind | None:
    # Queued jobs and passwords are in the files, whatever the label shoal.stateful says.
    image = service_kind.stored_settings(service.image_env)
    return service_kind.classify({}, service.spec.task_template.container_spec, image).database
