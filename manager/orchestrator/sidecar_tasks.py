"""Lets sidecars follow their owners. Does no I/O.

A sidecar's task belongs to one task of its owner. It stays as long as that does, also on a drained
or silent node. After that it is replaced like a lost task, whatever its restart policy says.
"""

import dataclasses

from msgspec.structs import replace

from common.model.service import Service
from common.model.sidecars import owner_key
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, should_run
from manager.queries import sidecars
from manager.store.view import View


def owner_keys(service: Service) -> list[str]:
    """Return the owners that tasks of `service` may have, also those from before an update."""
    specs = filter(None, (service.spec, service.previous_spec))
    return [key for spec in specs if (key := owner_key(spec.task_template))]


def follow_owner(context: ServiceContext, task_plan: TaskPlan, view: View) -> ServiceContext | None:
    """Return `context` with the tasks that stay and that go, or None if no task has an owner."""
    tasks = [task for task in task_plan.tasks() if task.network_task_id and should_run(task)]
    if not tasks:
        return None
    staying = frozenset(task.id for task in tasks if _stays(view, task))
    # A job that has lost its network is failed by its node, so that it does not run twice.
    detached = frozenset(task.id for task in tasks if not _is_working_job(task)) - staying
    for task in tasks:
        own = view.get(Task, task.network_task_id)
        if task.id in detached and own and own.was_stopped and not task.status.state.has_ended:
            # After `stack stop` of the owner alone, the sidecar keeps its files, too.
            task_plan.put(replace(task, desired_state=TaskState.SHUTDOWN, was_stopped=True))
    return dataclasses.replace(context, spared=staying, detached=detached)


def _stays(view: View, task: Task) -> bool:
    if task.job_iteration is not None:
        own = view.get(Task, task.network_task_id)
        return own is not None and sidecars.offers_network(own)
    owner = sidecars.find_owner(view, task.stack, owner_key(task.spec))
    wanted = sidecars.network_task(view, owner)
    return wanted is not None and wanted.id == task.network_task_id


def _is_working_job(task: Task) -> bool:
    is_waiting = task.status.reason in (Reason.AWAITING_OWNER, Reason.RESTARTING)
    has_started = task.status.state >= TaskState.STARTING
    return task.job_iteration is not None and has_started and not is_waiting
