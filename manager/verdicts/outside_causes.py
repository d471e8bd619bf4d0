"""Finds the troubles of nodes and dependencies that explain a service's failures. Does no I/O."""

import datetime as dt
from collections.abc import Iterator
from typing import NamedTuple

from common.model.alert import Incident, IncidentKind, ShortageKind
from common.model.deployment import Deployment
from common.model.service import Service
from common.model.task import Task
from common.reason_codes import Reason
from common.volumes.service_kind import classify_service
from manager.orchestrator import dependencies
from manager.store.view import View

AFTERMATH = dt.timedelta(seconds=30)  # a database recovers, and programs notice lost connections
_CHECK_DELAY = dt.timedelta(seconds=90)  # Docker's default: three checks, 30 seconds apart
_OF_NODES = (IncidentKind.SILENT, IncidentKind.SHUT_DOWN, IncidentKind.REBOOT, IncidentKind.NO_PATH)


class Trouble(NamedTuple):
    """A time in which failures say nothing about a release."""

    start: dt.datetime
    end: dt.datetime


def find(view: View, release: Deployment, service: Service, now: dt.datetime) -> list[Trouble]:
    """Return the troubles around `service` for which `release` is not responsible."""
    changed = {step.service_id for step in release.steps if step.is_changed}
    needed = _needed_services(view, release.stack, service)
    tasks = [task for id in (service.id, *needed) for task in view.find(Task, service_id=id)]
    incidents = [
        *_outages_of_nodes(view, {task.node_id for task in tasks} - {""}, release.created_at),
        *_kills_for_others(view, {service.id, *needed}, changed),
    ]
    for id in needed - changed:
        of_service = view.find(Incident, subject=id)
        incidents += (outage for outage in of_service if outage.kind is IncidentKind.NO_TASK)
    troubles = [Trouble(each.start, (each.end or now) + AFTERMATH) for each in incidents]
    # An unhealthy stateful task keeps running, so it has no incident.
    troubles += (
        Trouble(task.updated_at - _CHECK_DELAY, now + AFTERMATH)
        for task in tasks
        if task.service_id in needed - changed
        if task.desired_state.to_run and task.status.reason is Reason.FAILING_CHECK
    )
    return troubles


def evidence_start(troubles: list[Trouble], since: dt.datetime, at: dt.datetime) -> dt.datetime:
    """Return from when the failures between `since` and `at` count against a release."""
    return max([since, *(trouble.end for trouble in troubles if trouble.start <= at)])


def _needed_services(view: View, stack: str, service: Service) -> set[str]:
    """Return its dependencies and theirs, and the stack's stateful services, which few declare."""
    members = view.find(Service, stack=stack)
    needed = {member.id for member in members if classify_service(member).is_stateful}
    seen = {service.id}
    queue = [service]
    while queue:
        for name in dependencies.dependency_names(queue.pop().spec):
            new = [other for other in view.find(Service, name=name) if other.id not in seen]
            seen.update(other.id for other in new)
            queue += new
    return (needed | seen) - {service.id}


def _outages_of_nodes(view: View, node_ids: set[str], since: dt.datetime) -> Iterator[Incident]:
    """Leave out those from before `since`: the release has succeeded in spite of them."""
    for node_id in node_ids:
        for incident in view.find(Incident, subject=node_id):
            if incident.kind in _OF_NODES and incident.start >= since:
                yield incident


def _kills_for_others(view: View, victims: set[str], changed: set[str]) -> Iterator[Incident]:
    """Yield the kills for memory that something outside of the release has taken."""
    for id in victims:
        for incident in view.find(Incident, subject=id):
            kill = incident.shortage
            if kill is None or kill.kind is not ShortageKind.NODE_MEMORY or kill.grower is None:
                continue
            if kill.grower.service_id not in changed:
                yield incident
