"""Ends the tasks of a service that `stack stop` has stopped.

The tasks stay in the store, so that their nodes keep the containers. `Task.was_stopped` marks them.
After a start, their successors take the same slots, prefer the same nodes, and get their files.
"""

from msgspec.structs import replace

from common.model.service import Service
from common.model.task import TaskState
from manager.orchestrator import update, update_steps
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, has_completed, should_run
from manager.specs.revisions import is_proven


def plan_stop(context: ServiceContext, task_plan: TaskPlan) -> Service:
    """Plan the end of the tasks whose turn it is. Return the service as it has to be written."""
    is_needed = context.stop_held_until is not None
    if context.stop_held_until is not None:
        task_plan.schedule_wakeup(context.stop_held_until)
    for task in filter(should_run, task_plan.tasks()):
        state = task.status.state
        has_process = state in (TaskState.STARTING, TaskState.RUNNING)
        if has_completed(task) or (is_needed and has_process):
            continue
        stopped = replace(task, desired_state=TaskState.SHUTDOWN, was_stopped=not state.has_ended)
        task_plan.put(stopped)
    service = context.service
    if is_needed or update.state_of(service) not in ("updating", "rollback_started"):
        return service
    if update.is_trying_spec(service) and not (is_proven(service) or update.is_rollback(service)):
        return service  # it goes on after the start
    return update_steps.finish(context, task_plan, [], service)
