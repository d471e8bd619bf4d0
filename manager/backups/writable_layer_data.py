"""Keeps track of the data that services have in the writable layers of their containers."""

from pathlib import PurePosixPath

from common.errors import ShoalError
from common.model.backups import CLUSTER, BackupStatus
from common.model.node import Node
from common.model.service import Service
from common.model.task import ContainerSpec, Task, TaskState
from common.protocol.backups import FIND_DATA, LAYER_PATH_LENGTH_MAX, LAYER_PATHS_MAX
from manager.backups.repository import RemoteRepository
from manager.store.view import View


async def query_data_paths(view: View, repository: RemoteRepository) -> dict[str, tuple[str, ...]]:
    """Return the paths with data, by the id of their service."""
    # A stopped service has no task to ask, but its containers keep their files.
    stopped = (service.id for service in view.all(Service) if service.stopped_at is not None)
    found = {id: set(known) for id in stopped if (known := _stored(view, id))}
    for node in view.find(Node):
        tasks = view.find(Task, node_id=node.id)
        services = {t.id: t.service_id for t in tasks if t.status.state is TaskState.RUNNING}
        if not services:
            continue
        try:
            paths = (
                await repository.run_task(node.id, FIND_DATA, task_ids=tuple(services))
            ).layer_data
        except ShoalError:  # the node is away
            paths = {task: _stored(view, service) for task, service in services.items()}
        for task, service in services.items():
            for path in paths.get(task, ()):
                found.setdefault(service, set()).add(path[:LAYER_PATH_LENGTH_MAX])
    return {service: tuple(sorted(own)[:LAYER_PATHS_MAX]) for service, own in found.items()}


def data_outside_mounts(view: View, service: Service) -> list[str]:
    """Return the paths that the last backup has found, except those with a mount by now."""
    mounts = (service.spec.task_template.container_spec or ContainerSpec()).mounts
    return [
        path
        for path in _stored(view, service.id)
        if not any(PurePosixPath(path).is_relative_to(mount.target) for mount in mounts)
    ]


def _stored(view: View, service_id: str) -> tuple[str, ...]:
    status = view.get(BackupStatus, CLUSTER)
    return status.layer_data.get(service_id, ()) if status else ()
