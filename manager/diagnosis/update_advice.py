"""Explains updates and rollbacks that are paused, or that wait although all tasks run.

Drains and scalings that wait are explained here, too.
"""

from collections.abc import Iterator, Sequence

from common.model.node import Node
from common.model.remedy import Words, command
from common.model.service import Service
from common.model.task import Task
from common.protocol.problem import Problem
from common.reason_codes import GROUP_WAITS, NODE_WAITS, Reason
from manager.diagnosis import failure_advice, task_advice, ways_back
from manager.diagnosis.advice import Advice, service_update_command
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.orchestrator import dependencies, tight_updates
from manager.orchestrator.reconcile_state import has_exited
from manager.orchestrator.update import is_in_progress
from manager.queries import group_majority
from manager.queries.nodes import hostname_or_id
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View
from manager.verdicts import held_stops, outside_causes

_WAIT = "wait: it goes on by itself"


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
        ways = failure_advice.failure_remedies(service, failed, view.get(Node, failed.node_id))
        if tight_updates.is_crowded_out(failed, tasks):
            reasons += (tight_updates.KILLED_BESIDE,)
            ways = (failure_advice.stop_first_remedy(service),)
    elif not (found := task_advice.explain_missing_tasks(survey, service, new)).passes:
        errors = {task.status.plain_error for task in new} - {""}
        quoted = tuple(error for error in errors if any(error in text for text in reasons))
        reasons += tuple(text for text in found.reasons if not text.startswith(quoted))
        ways = found.ways
    again = "if the cause is gone, try again: " + service_update_command(service, "--force")
    back = ways_back.of_update(view, service)
    if failed and (absent := _absent_dependency(view, service)):
        # A rollback probably fails while that service is down, so it is advised last.
        way = f"fix {absent} first; see: " + command("why", absent)
        return Advice((*reasons, f"{absent} has no running task"), (way, *ways, *back))
    if any(task.status.is_up for task in new) and not failed:
        return Advice(reasons, (*ways, again, *back))
    return Advice(reasons, (*ways, *back, again))  # nothing shows that another try would work


def _absent_dependency(view: View, service: Service) -> str:
    outages = outside_causes.outages_of_needed(view, service)
    absent = (view.get(Service, outage.subject) for outage in outages if outage.end is None)
    return min((needed.spec.name for needed in absent if needed), default="")


def explain_stuck_update(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Advice | None:
    """Return the advice for an update that does not go on by itself, or None."""
    if not is_in_progress(service):
        return None
    if any(map(task_advice.is_waiting_to_run, tasks)):
        found = task_advice.explain_missing_tasks(survey, service, tasks)
    elif waits := dependencies.wait_reasons(survey.view, service).update:
        found = task_advice.explain_dependencies(survey, service)
        found = Advice((waits, *found.reasons), found.ways, found.passes)
    else:
        return None
    if found.passes:
        return None
    return Advice(found.reasons, (*found.ways, *ways_back.of_update(survey.view, service)))


def node_wait_problems(service: Service) -> Iterator[Problem]:
    """Yield a warning for an update that waits for a silent node, or for one of its replicas."""
    status = service.update_status
    if status is not None and is_in_progress(service) and status.reason in NODE_WAITS:
        # NODE_DOWN also stands for a replica that restarts on a node that is up again.
        awaited = "a node" if status.reason is Reason.NODE_SILENT else "a replica"
        text = f"its update waits for {awaited}"
        remedy = "wait: the update goes on by itself"
        yield Problem.for_service(service, text, remedy, (status.message,), "warning")


def group_wait_problems(view: View, service: Service, tasks: Sequence[Task]) -> Iterator[Problem]:
    """Yield a problem for an update, and for each drain, that waits for the service's group."""
    status = service.update_status
    if status is not None and is_in_progress(service) and status.reason in GROUP_WAITS:
        what = "rollback" if status.state == "rollback_started" else "update"
        ways = (group_majority.ways_out(view, service), *ways_back.of_update(view, service))
        advice = Advice((status.message,), ways, passes=status.reason is Reason.GROUP_TURN)
        yield advice.to_problem(service, f"its {what} waits", status.started_at)
    for task, _, obstacle in group_majority.held_by_drain(view, tasks):
        text = f"replica {task.slot} stays on {_place(view, task)}, which is drained"
        reasons = (f"the drain {obstacle.text}",)
        remedy = group_majority.ways_out(view, service)
        yield Problem.for_service(service, text, remedy, reasons, "warning")


def held_drain_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a warning for each replica that a drain must not stop yet."""
    view = snapshot.view
    for node in snapshot.nodes:
        held = held_stops.of_drain(view, node, snapshot.now, lambda: snapshot.silent_nodes)
        for service, task, wait in held:
            replica = f"replica {task.slot}" if task.slot else "its task"
            text = f"{replica} stays on {hostname_or_id(node)}, which is drained"
            yield Problem.for_service(service, text, _WAIT, (f"the drain {wait}",), "warning")


def held_scaling_problems(snapshot: ClusterSnapshot, service: Service) -> Iterator[Problem]:
    held = held_stops.of_scaling(
        snapshot.view, service, snapshot.now, lambda: snapshot.silent_nodes
    )
    if held is not None:
        yield Problem.for_service(service, "has too many replicas", _WAIT, (held.text,), "warning")


def _place(view: View, task: Task) -> str:
    node = view.get(Node, task.node_id)
    return hostname_or_id(node) if node is not None else "a removed node"
