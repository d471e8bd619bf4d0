"""Finds the tasks that a change of their stack would stop while they set up their data.

The entry points of databases set up only an empty directory. So the successor of such a task would
serve what it finds, with half of the tables.
"""

from common.health import health_rules
from common.model.deployment import DATA, Loss
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import should_run, slot_key
from manager.queries.stacks import stack_objects
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View


def find(view: View, stack: str) -> list[Task]:
    """Return the stateful tasks of `stack` that may be in the middle of their setup."""
    return [
        task
        for service in stack_objects(view, stack, Service)
        for task in view.find(Task, service_id=service.id)
        if should_run(task) and health_rules.is_stateful(task) and _may_be_setting_up(view, task)
    ]


def _may_be_setting_up(view: View, task: Task) -> bool:
    if task.status.reason is Reason.NEVER_HEALTHY:
        return True
    if task.status.reason is not Reason.AWAITING_HEALTH:
        return False
    # A task in a crash loop must not hold up its own correction.
    return not any(
        earlier.status.state is TaskState.FAILED and earlier.spec == task.spec
        for earlier in view.find(Task, slot=(task.service_id, slot_key(task)))
    )


def is_stopped_in(wanted: View, task: Task) -> bool:
    """Say whether `task` has to stop once its stack is as in `wanted`."""
    service = wanted.get(Service, task.service_id)
    if service is None or service.pending_delete:
        return True
    replicated = service.spec.mode.replicated
    if replicated is not None and replicated.replicas == 0:
        return True
    return is_task_outdated(service, task, wanted.get(Node, task.node_id))


def to_loss(task: Task) -> Loss:
    name = task.service_annotations.name
    return Loss(
        kind=DATA,
        subject=f"start of {name}",
        text=f"{name} has not been healthy yet, and would be stopped; "
        "if it is still setting up its data, that stays half done",
        keep="to let it finish, repeat the command when it is healthy; see: shoal why",
    )
