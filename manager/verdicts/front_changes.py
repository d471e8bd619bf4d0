"""Decides what a trial does for a front that changes in the same release. Does no I/O.

The new tasks may need the front's new settings, such as another port. So if a page fails with
them, the front gets its turn, and the trial has no verdict until then. The front's new tasks have
checks of their own, which in turn may need the new tasks behind them.
"""

from collections.abc import Collection, Iterable

from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import update
from manager.orchestrator.reconcile_state import should_run
from manager.store.view import View
from manager.verdicts import fronts

# A front that is stuck for so long, as without a node, no longer holds up the verdict.
LIMIT_S = 600.0
# A front answers with these if it cannot reach a task.
UNREACHED = (502, 504)


def is_under_way(view: View, on_trial: Collection[str]) -> bool:
    """Whether a front of the services with these ids, or one between them, has yet to change."""
    return any(_has_yet_to_change(view, other) for other in followers(view, on_trial))


def followers(view: View, on_trial: Collection[str]) -> list[Service]:
    """Return the fronts of the services with these ids, and the other services between them."""
    services = filter(None, (view.get(Service, id) for id in on_trial))
    found = (other for service in services for other in fronts.followers(view, service))
    return [other for other in found if other.id not in on_trial]


def _has_yet_to_change(view: View, service: Service) -> bool:
    step = fronts.running_step(view, service)
    if step is not None and step.is_changed and step.is_pending:
        return True
    if update.is_paused(service):
        return False
    return fronts.has_outdated_tasks(view, service) or (
        update.is_in_progress(service)
        and any(task.status.state < TaskState.RUNNING for task in _tasks(view, [service.id]))
    )


def fails_its_check(view: View, front_ids: Iterable[str]) -> bool:
    """Whether a new task of these fronts gets no visitors, because its page fails."""
    return Reason.AWAITING_RESPONSE in _start_reasons(view, front_ids)


def awaits_health(view: View, front_ids: Iterable[str]) -> bool:
    """Whether a new task of these fronts waits for its health check, whose results nobody hears."""
    return not {Reason.NONE, Reason.AWAITING_HEALTH}.isdisjoint(_start_reasons(view, front_ids))


def _start_reasons(view: View, ids: Iterable[str]) -> set[Reason]:
    statuses = (task.status for task in _tasks(view, ids))
    return {status.reason for status in statuses if status.state is TaskState.STARTING}


def _tasks(view: View, ids: Iterable[str]) -> list[Task]:
    return [task for id in ids for task in view.find(Task, service_id=id) if should_run(task)]
