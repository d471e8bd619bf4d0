"""Chooses what its health check means for a task (`common/health/health_rules.py`).

The choice is not part of the spec, so that it never makes a task outdated.
"""

from common.health import health_rules
from common.model.deployment import Deployment
from common.model.service import Service
from common.model.task import Task
from common.reason_codes import Reason
from common.volumes.service_kind import ServiceRole, classify_service
from manager.specs import extensions
from manager.store.view import View


def choose_health_rule(view: View, task: Task) -> str:
    """Return the value of `Task.health_rule` for a task that gets its node."""
    service = view.get(Service, task.service_id) if task.stack else None
    if service is None:
        return ""
    # Docker's clients make stacks, too, but no deployments.
    for deployment in reversed(view.find(Deployment, stack=task.stack)):
        if any(step.name == service.spec.name for step in deployment.all_steps):
            if _is_awaited(view, deployment, task):
                return health_rules.AWAITED
            if _may_misfit_image_check(service, task) and not _has_passed_before(view, task):
                return health_rules.WORKER
            return health_rules.COMPOSE
    return ""


def _may_misfit_image_check(service: Service, task: Task) -> bool:
    """Say whether `task` is a worker with its own command, and at most the check of its image."""
    container = task.spec.container_spec
    if container is None or not (container.command or container.args):
        return False
    kind = classify_service(service)
    is_plain_worker = kind.role is ServiceRole.WORKER and not kind.is_stateful
    return is_plain_worker and not health_rules.has_own_check(task)


def _has_passed_before(view: View, task: Task) -> bool:
    """Say whether `task` is a server after all, because its check has passed in its slot."""
    return any(
        earlier.status.reason is Reason.HEALTHY and _command(earlier) == _command(task)
        for earlier in view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    )


def _is_awaited(view: View, deployment: Deployment, task: Task) -> bool:
    name = task.service_annotations.name.lower()
    waiting = {
        other.spec.name.lower()
        for other in view.find(Service, awaits=name)
        if not other.pending_delete
        for dependency in extensions.parse_stored(other.spec).depends_on
        if dependency.condition == "healthy"
        and name in extensions.candidate_service_names(other.spec, dependency.name)
    }
    return bool(waiting) and any(step.name.lower() in waiting for step in deployment.all_steps)


def _command(task: Task) -> tuple[str, ...]:
    container = task.spec.container_spec
    return () if container is None else (*container.command, *container.args)
