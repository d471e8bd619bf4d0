"""Says which services keep the files that are in no named volume. Does no I/O.

Only services from a compose file do, which `Task.health_rule` also shows.
"""

from common.model import extension_labels
from common.model.deployment import Deployment
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task
from common.volumes.service_kind import classify_service, classify_task
from manager.queries import ephemeral_data
from manager.specs.local_volumes import ANYWHERE, may_be_cache
from manager.store.node_version_checks import cluster_supports
from manager.store.view import View


def is_from_compose_file(view: View, service: Service) -> bool:
    # Docker's clients make stacks, too, but no deployments.
    stack = service.spec.labels.get(extension_labels.STACK)
    deployments = view.find(Deployment, stack=stack) if stack else []
    return any(step.name == service.spec.name for each in deployments for step in each.all_steps)


def is_scratch(spec: ServiceSpec) -> bool:
    """Say whether the user has said that the service needs none of its files."""
    return spec.labels.get(extension_labels.VOLUMES) == ANYWHERE


def task_keeps_volumes(view: View, task: Task) -> bool:
    """Return the value of `Task.keeps_volumes` for a task from a compose file."""
    service = view.get(Service, task.service_id)
    return service is not None and keeps_volumes(view, service.spec)


def keeps_volumes(view: View, spec: ServiceSpec) -> bool:
    """Say whether a service from a compose file keeps its anonymous volumes."""
    # A leader of 0.7.0 would let a cache with such a volume wait for a lost node.
    return stays_with_files(spec) and (
        cluster_supports(view, "written_volumes") or not may_be_cache(spec)
    )


def find_restarted_task(view: View, task: Task) -> Task | None:
    """Return the latest stateful task whose own files `task` would get on the same node."""
    if not task.stack or not task.slot or task.job_iteration is not None:
        return None
    slot = view.find(Task, slot=(task.service_id, task.slot))
    last = next((one for one in reversed(slot) if one.status.container_status), None)
    service = view.get(Service, task.service_id)
    if last is None or service is None:
        return None
    if not classify_task(last).is_stateful or view.get(Node, last.node_id) is None:
        return None
    is_restart = program(last) == program(task)
    return last if is_restart and is_from_compose_file(view, service) else None


def has_own_files(service: Service) -> bool:
    """Say whether the only task of `service` may have data in its container's own files."""
    return stays_with_files(service.spec) and classify_service(service).is_stateful


def stays_with_files(spec: ServiceSpec) -> bool:
    """Say whether a task returns to the node of its files. Its policy says whether it waits."""
    if not spec.mode.is_single or extension_labels.AUTOSCALE in spec.labels:
        return False
    return ephemeral_data.may_hold_data(spec)


def program(task: Task) -> object:
    """Return what nodes compare before they hand on the files of a container."""
    one = task.spec.container_spec or ContainerSpec()
    return one.image, one.command, one.args, sorted(one.env), one.user, one.dir
