"""Pauses an update, or rolls it back, if too many of its tasks have failed. Does no I/O."""

import datetime as dt
from collections.abc import Callable

from msgspec.structs import replace

from common.errors import ShoalError
from common.model.node import Node
from common.model.service import Service, ServiceSpec, UpdateStatus
from common.model.task import Task
from common.reason_codes import START_FAILED, Cause, Reason
from manager.orchestrator import restart, tight_updates
from manager.orchestrator.global_services import meets_constraints
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, has_exited, should_run
from manager.orchestrator.service_conflicts import check_rollback
from manager.orchestrator.update import is_in_progress, is_rollback, rules_of, state_of, with_status
from manager.orchestrator.update_slots import failed_task
from manager.specs.outdated_tasks import constraints
from manager.specs.revisions import (
    FAILED_UPDATE,
    is_proven,
    last_proven,
    rollback_spec,
    with_restored_revision,
)
from manager.store.store import View


def apply_failure_action(
    context: ServiceContext, task_plan: TaskPlan, check: Callable[[ServiceSpec], None]
) -> Service:
    """Return the service, with its update paused or rolled back if too many tasks failed.

    The update policy can also say that the update continues. A failed rebalancing ends, and the
    remaining tasks stay on their nodes. `check` raises ShoalError if the previous spec cannot run
    any more. In this case, the update is paused instead of rolled back.
    """
    service = context.service
    if not is_in_progress(service):
        return service
    slots = task_plan.slots()
    failures = [task for slot in slots.values() if (task := failed_task(context, slot)) is not None]
    rules = rules_of(service)
    if not failures:
        return service
    rejected = [task for task in failures if task.front_error]
    reason = _reason((rejected or failures)[-1])
    action = rules.failure_action
    displacement = tight_updates.displacement(context, slots.values())
    if state_of(service) == "updating" and displacement:
        action = "rollback"
        reason = f"{reason}; {displacement}"
    elif not rejected and len(failures) / task_plan.slot_count <= rules.max_failure_ratio:
        return service
    if service.update_status is not None and service.update_status.rebalancing:
        return _end_rebalancing(context, task_plan, reason)
    match action:
        case "continue":
            return service
        case "rollback" if state_of(service) == "updating" and (before := service.previous_spec):
            try:
                check(before)
            except ShoalError as error:
                message = f"update paused due to {reason}; it cannot be rolled back: {error}"
                return with_status(service, "paused", Cause(Reason.TASK_FAILED, message))
            return _roll_back(context, before, reason)
        case _:
            rolling_back = state_of(service) == "rollback_started"
            state = "rollback_paused" if rolling_back else "paused"
            what = "rollback" if rolling_back else "update"
            message = f"{what} paused due to {reason}"
            return with_status(service, state, Cause(Reason.TASK_FAILED, message))


def unless_switched_off(context: ServiceContext, view: View) -> Service:
    """Roll back a global service whose new constraints no node meets, if it asks for rollbacks.

    Otherwise, such a constraint switches the service off.
    """
    service, before = context.service, context.service.previous_spec
    if before is None or rules_of(service).failure_action != "rollback":
        return service
    if is_proven(service) or is_rollback(service) or last_proven(service) is None:
        return service
    if any(meets_constraints(service.spec, node) for node in view.all(Node)):
        return service
    wanted = constraints(service.spec.task_template)
    tasks = filter(should_run, view.find(Task, service_id=service.id))
    if all(constraints(task.spec) == wanted for task in tasks):
        return service  # it was switched off before, or by a change of its nodes
    try:
        check_rollback(view, service, before)
    except ShoalError:
        return service
    return _roll_back(context, before, "constraints that no node meets")


def _reason(task: Task) -> str:
    """Return why the update failed. If `task` has ended, the text begins with Docker's words."""
    if task.front_error:
        return f"task {task.id}: {task.front_error}"
    if has_exited(task):
        text = f"failure or early termination of task {task.id}"
    elif task.status.reason in START_FAILED:
        text = f"task {task.id}"
    else:
        minutes = restart.progress_limit(task) // dt.timedelta(minutes=1)
        text = f"task {task.id}, which did not run within {minutes} minutes"
    detail = task.status.plain_error or ("" if has_exited(task) else task.status.message)
    return f"{text}: {detail}" if detail else text


def _roll_back(context: ServiceContext, before: ServiceSpec, reason: str) -> Service:
    """Return the service with its previous spec. A failed rollback is not rolled back again."""
    spec = rollback_spec(context.service, before)
    return replace(
        with_restored_revision(context.service, spec, FAILED_UPDATE, context.now),
        previous_spec=None,
        previous_spec_version=None,
        update_status=UpdateStatus(
            state="rollback_started",
            started_at=context.now,
            message=f"update rolled back due to {reason}",
            reason_code=Reason.TASK_FAILED.value,
        ),
    )


def _end_rebalancing(context: ServiceContext, task_plan: TaskPlan, reason: str) -> Service:
    """End the rebalancing of a service. Tasks that have not moved yet stay on their nodes."""
    for task in task_plan.tasks():
        if task.leaving and should_run(task):
            task_plan.put(replace(task, leaving=False))
    return with_status(
        context.service,
        "completed",
        Cause(Reason.REBALANCING_FAILED, f"rebalancing ended early due to {reason}"),
        completed_at=context.now,
    )
