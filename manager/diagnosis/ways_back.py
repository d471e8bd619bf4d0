"""Chooses the rollback to advise: that of the stack, or that of one service."""

import datetime as dt
from collections.abc import Sequence
from itertools import pairwise

from msgspec.structs import replace

from common.model.alert import Incident
from common.model.deployment import FAILED, RUNNING, Deployment
from common.model.extension_labels import STACK
from common.model.remedy import Remedy, command
from common.model.service import Revision, Service, ServiceSpec
from common.model.task import Task, TaskSpec, TaskState
from common.readiness_verdict import VerdictState
from manager.deployments import history
from manager.history.incidents import FAILURES
from manager.specs import revisions
from manager.specs.revisions import comparable_task_spec, current_revision
from manager.store.view import View
from manager.verdicts import outside_causes
from manager.verdicts.late_failures import WATCH

_STEADY = dt.timedelta(minutes=1)  # so long without a failure, a revision has run well


def of_stack(deployments: Sequence[Deployment]) -> list[Remedy]:
    """Return the rollback, if there is one. It names its target if it skips a suspected release."""
    target = history.last_successful(deployments)
    good = history.last_unsuspected(deployments)
    if target is None or good is None:
        return []
    way = f"go back to deployment {good.number}"
    if good is target:
        return [f"{way}: " + command("stack", "rollback", good.stack)]
    rollback = command("stack", "rollback", "--to", good.number, good.stack)
    return [f"{way}, because {target.number} has failed after its release, too: " + rollback]


def of_update(view: View, service: Service) -> list[Remedy]:
    """Return the way back from an unfinished update. A rollback's would lead to the failed spec."""
    status = service.update_status
    if service.previous_spec is None or status is None or status.rebalancing:
        return []
    if status.state not in ("updating", "paused"):
        return []
    stack = service.spec.labels.get(STACK)
    deployments = history.list_deployments(view, stack) if stack else []
    # One service alone would leave the others on the new release, and keep a bad variable stored.
    is_deployed = bool(deployments) and _has_made_update(deployments[0], service)
    if is_deployed and (ways := of_stack(deployments)):
        return ways
    return [_of_service(view, service)]


def of_failed_change(view: View, service: Service, since: dt.datetime) -> list[Remedy]:
    """Return the way back if a trouble that began at `since` has failed the service's change."""
    if service.update_status is not None and service.update_status.state == "paused":
        return of_update(view, service)
    stack = service.spec.labels.get(STACK)
    deployments = history.list_deployments(view, stack) if stack else []
    if not deployments or not _has_made_update(deployments[0], service):
        return []
    failed_at = deployments[0].failed_at or deployments[0].finished_at
    return of_stack(deployments) if failed_at is not None and since <= failed_at else []


def of_finished_update(view: View, service: Service, ended: Task) -> list[Remedy]:
    """Return the way back from an update by hand whose tasks began to fail soon after its watch."""
    status, before, revision = service.update_status, service.previous_spec, service.revision
    if before is None or revision is None or revision.cause != "update":
        return []
    # A service that had no running task gets its new spec without an update.
    is_finished = status is None or status.state == "completed"
    if not is_finished or ended.status.state is not TaskState.FAILED:
        return []
    present = comparable_task_spec(service.spec.task_template)
    if comparable_task_spec(before.task_template) == present or ended.created_at < revision.at:
        return []
    first = min((ended.updated_at, *(one.start for one in _failures(view, service, revision))))
    if first - revision.at > WATCH or _deployments_of(view, service, revision):
        return []
    outages = outside_causes.outages_of_needed(view, service)
    if any(outside_causes.explains(outage, ended.updated_at) for outage in outages):
        return []
    return [_of_service(view, service)]


def _of_service(view: View, service: Service) -> Remedy:
    """Return the rollback of a service. It names its target if the previous spec is broken, too."""
    name, has_skipped = service.spec.name, False
    for (successor, _), (revision, spec) in pairwise(revisions.history(service)):
        is_previous = replace(spec, mode=service.spec.mode) == _previous_spec(service)
        if not (has_skipped or is_previous):
            continue
        if _is_broken(view, service, revision, spec, until=successor.at):
            has_skipped = True
        elif is_previous:
            break
        else:
            way = f"go back to revision {revision.number}, since the later ones have not run well: "
            return way + command("service", "rollback", "--to", revision.number, name)
    return "go back: " + command("service", "rollback", name)


def _previous_spec(service: Service) -> ServiceSpec:
    return replace(service.previous_spec or service.spec, mode=service.spec.mode)


def _is_broken(
    view: View, service: Service, revision: Revision, spec: ServiceSpec, until: dt.datetime
) -> bool:
    """Whether `revision` failed from its start to its end, or briefly ran what fails now."""
    releases = _deployments_of(view, service, revision)
    if any(release.verdict is VerdictState.READY for release in releases):
        return False  # its watch has weighed these failures, and their causes
    for failure in _failures(view, service, revision):
        is_early = failure.start < min(until, revision.at + WATCH)
        if is_early and until - (failure.end or until) < _STEADY:
            return True
    if until - revision.at >= _STEADY or releases:
        return False
    failed = (
        task
        for task in view.find(Task, service_id=service.id)
        if task.status.state is TaskState.FAILED
    )
    return any(_program(task.spec) == _program(spec.task_template) for task in failed)


def _program(spec: TaskSpec) -> TaskSpec:
    return replace(comparable_task_spec(spec), placement=None)


def _failures(view: View, service: Service, revision: Revision) -> list[Incident]:
    incidents = view.find(Incident, subject=service.id)
    return [one for one in incidents if one.kind in FAILURES and one.start >= revision.at]


def _deployments_of(view: View, service: Service, revision: Revision) -> list[Deployment]:
    stack = service.spec.labels.get(STACK)
    return [
        release
        for release in (history.list_deployments(view, stack) if stack else ())
        for step in release.steps
        if (step.service_id, step.revision) == (service.id, revision.number)
    ]


def _has_made_update(release: Deployment, service: Service) -> bool:
    revision = current_revision(service).number
    return release.state in (RUNNING, FAILED) and any(
        step.service_id == service.id and step.revision == revision and not step.is_pending
        for step in release.steps
    )
