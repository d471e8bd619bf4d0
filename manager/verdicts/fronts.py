"""Finds the routed services through which the update of another one can be checked."""

from common.model.deployment import RUNNING, Deployment, DeploymentStep
from common.model.extension_labels import ROUTE, STACK
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from manager.orchestrator import update
from manager.orchestrator.dependencies import dependency_names
from manager.orchestrator.reconcile_state import should_run
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.node_version_checks import cluster_supports
from manager.store.view import View


def find_fronts(view: View, service: Service) -> list[Service]:
    """Return the routed services of its stack that depend on `service`, and can judge its update.

    A service with a route is checked by its node. A page shows nothing if the new task may need a
    job that runs only after its update, such as a migration.
    """
    stack = service.spec.labels.get(STACK)
    if not stack or ROUTE in service.spec.labels or not update.keeps_old_task_on_failure(service):
        return []
    if not cluster_supports(view, "front_checks") or _has_job_after(view, service):
        return []
    return routed_dependents(view, service)


def followers(view: View, service: Service) -> list[Service]:
    """Return the fronts of `service`, and the services that lie between them and it."""
    needed = (
        other for front in find_fronts(view, service) for other in with_dependencies(view, front)
    )
    return [
        other
        for other in needed
        if any(each.id == service.id for each in with_dependencies(view, other)[1:])
    ]


def routed_dependents(view: View, service: Service) -> list[Service]:
    name = service.spec.name.lower()
    members = view.find(Service, stack=service.spec.labels[STACK])
    routed = (other for other in members if ROUTE in other.spec.labels)
    return [front for front in routed if name in dependency_names(front.spec)]


def has_front(view: View, service: Service) -> bool:
    return bool(find_fronts(view, service))


def with_dependencies(view: View, front: Service) -> list[Service]:
    """Return `front`, and the services of its stack that it needs, directly or through others."""
    members = view.find(Service, stack=front.spec.labels[STACK])
    unseen = {service.spec.name.lower(): service for service in members}
    found = []
    queue = [front]
    while queue:
        found.append(queue.pop())
        queue += (unseen.pop(name) for name in dependency_names(found[-1].spec) if name in unseen)
    return found


def running_step(view: View, service: Service) -> DeploymentStep | None:
    """Return what the running deployment of its stack does with `service`, if anything."""
    steps = _running_steps(view, service.spec.labels[STACK])
    return next((step for step in steps if step.service_id == service.id), None)


def _running_steps(view: View, stack: str) -> tuple[DeploymentStep, ...]:
    for deployment in view.find(Deployment, stack=stack):
        if deployment.state == RUNNING:
            return deployment.steps
    return ()


def _has_job_after(view: View, service: Service) -> bool:
    return any(
        step.is_one_time and step.is_pending and service.spec.name in step.awaits
        for step in _running_steps(view, service.spec.labels[STACK])
    )


def has_outdated_tasks(view: View, service: Service) -> bool:
    return any(
        should_run(task) and is_task_outdated(service, task, view.get(Node, task.node_id))
        for task in view.find(Task, service_id=service.id)
    )
