"""Decides which rights a task has at its socket of the API."""

from msgspec.structs import replace

from common.errors import Forbidden, Invalid
from common.model.access_control import Caller
from common.model.extension_labels import API
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import Task
from manager.specs.api_socket_labels import granted_identity
from manager.specs.outdated_tasks import as_written
from manager.store.view import View


def task_identity(view: View, node_id: str, task_id: str) -> tuple[Caller, str]:
    """Return as whom a task on the node may use the API now, and the id of its service.

    Raises Forbidden.
    """
    task = view.get(Task, task_id)
    if (
        task is None
        or task.node_id != node_id
        or task.status.state.has_ended
        or view.get(Node, node_id) is None
    ):
        raise Forbidden(f"task {task_id[:80]} does not run on node {node_id}")
    service = view.get(Service, task.service_id)
    if service is None or service.pending_delete:
        raise Forbidden(f"the service of task {task_id} was removed")
    try:
        caller = granted_identity(service.spec)
    except Invalid as error:
        raise Forbidden(str(error)) from error
    container = as_written(task.spec, service).container_spec
    if caller is None or container is None or not container.api_socket:
        raise Forbidden(f"task {task_id} has no label {API} from service {service.spec.name}")
    if container != service.spec.task_template.container_spec and not _began_with(task, caller):
        # Whoever has chosen what this task runs may not have had the new rights.
        raise Forbidden(f"task {task_id} is outdated, and its service has more rights now")
    return replace(caller, task=task_id), service.id


def _began_with(task: Task, rights: Caller) -> bool:
    """Whether the service had at least these rights when `task` was created."""
    try:
        first = granted_identity(ServiceSpec(labels=task.service_annotations.labels))
    except Invalid:
        return False
    return (
        first is not None
        and first.role.includes(rights.role)
        and first.can_access_all(rights.stacks)
    )
