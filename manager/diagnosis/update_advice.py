"""Explains updates and rollbacks that are paused, or that wait although all tasks run."""

from collections.abc import Sequence

from common.model.node import Node
from common.model.remedy import Words, command
from common.model.service import Service
from common.model.task import Task
from manager.diagnosis import failure_advice, task_advice
from manager.diagnosis.advice import Advice, service_update_command
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.orchestrator import dependencies, tight_updates
from manager.orchestrator.reconcile_state import has_exited
from manager.orchestrator.update import is_in_progress
from manager.queries.nodes import hostname_or_id
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View


def explain_paused_update(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Advice:
    """Return the advice for a paused update or rollback, from the task that has paused it."""
    view, status = survey.view, service.update_status
    new = [
        task for task in tasks if not is_task_outdated(service, task, view.get(Node, task.node_id))
    ]
    reasons: tuple[str, ...] = (status.message,) if status is not None and status.message else ()
    ways: tuple[Words, ...] = ()
    if failed := max(filter(has_exited, new), key=lambda t: t.status.timestamp, default=None):
        ways = failure_advice.failure_remedies(service, failed, _place(view, failed))
        if tight_updates.is_crowded_out(failed, tasks):
            reasons += (tight_updates.KILLED_BESIDE,)
            ways = (failure_advice.stop_first_remedy(service),)
    elif not (found := task_advice.explain_missing_tasks(survey, service, new)).passes:
        errors = {task.status.plain_error for task in new} - {""}
        quoted = tuple(error for error in errors if any(error in text for text in reasons))
        reasons += tuple(text for text in found.reasons if not text.startswith(quoted))
        ways = found.ways
    again = "if the cause is gone, try again: " + service_update_command(service, "--force")
    return Advice(reasons, (*ways, again, *_rollback_remedies(service)))


def explain_stuck_update(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Advice | None:
    """Return the advice for an update that does not go on by itself, or None."""
    if not is_in_progress(service):
        return None
    if any(map(task_advice.is_waiting_to_run, tasks)):
        found = task_advice.explain_missing_tasks(survey, service, tasks)
    elif waits := dependencies.wait_reasons(survey.view, service).update:
        found = task_advice.explain_dependencies(survey.view, service)
        found = Advice((waits, *found.reasons), found.ways, found.passes)
    else:
        return None
    return (
        None if found.passes else Advice(found.reasons, (*found.ways, *_rollback_remedies(service)))
    )


def _rollback_remedies(service: Service) -> tuple[Words, ...]:
    """Return the way back, if there is one. That of a rollback would lead to the failed spec."""
    status = service.update_status
    if service.previous_spec is None or status is None or status.rebalancing:
        return ()
    if status.state not in ("updating", "paused"):
        return ()
    return ("go back: " + command("service", "rollback", service.spec.name),)


def _place(view: View, task: Task) -> str:
    node = view.get(Node, task.node_id)
    return hostname_or_id(node) if node is not None else "a removed node"
