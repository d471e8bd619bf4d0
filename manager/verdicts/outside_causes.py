"""Finds the troubles of nodes and dependencies that explain a service's failures. Does no I/O."""

import datetime as dt
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from common.model import proxy_network
from common.model.alert import Incident, IncidentKind, ShortageKind
from common.model.deployment import Deployment
from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.task import Task
from common.reason_codes import Reason
from common.volumes.service_kind import classify_service
from manager.orchestrator import dependencies, task_watch
from manager.store.view import View
from manager.verdicts.crash_loops import CrashLoop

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
    unchanged = needed - changed
    incidents = list(_outages_of_nodes(view, tasks, release.created_at))
    for id in (service.id, *needed):
        incidents += _incidents_of_service(view, id, changed, counts_outages=id in unchanged)
    troubles = [Trouble(each.start, (each.end or now) + AFTERMATH) for each in incidents]
    of_unchanged = (task for task in tasks if task.service_id in unchanged)
    troubles += filter(None, (_unhealthy_time(task, release, now) for task in of_unchanged))
    return troubles + lost_neighbors(view, service, release.created_at, now)


def lost_neighbors(
    view: View, service: Service, since: dt.datetime, now: dt.datetime
) -> list[Trouble]:
    """Return when the outage of a node has left a service that `service` may call without a task.

    Few files declare each call, and not each database is recognized as one.
    """
    troubles = []
    for gap in view.all(Incident):
        other = view.get(Service, gap.subject) if gap.kind is IncidentKind.NO_TASK else None
        if other is None or other.id == service.id or not _are_neighbors(service, other):
            continue
        for outage in _outages_of_nodes(view, view.find(Task, service_id=other.id), since):
            if explains(outage, gap.start):
                start = max(min(outage.start, gap.start), gap.start - AFTERMATH)
                troubles.append(Trouble(start, (gap.end or now) + AFTERMATH))
    return troubles


def _are_neighbors(service: Service, other: Service) -> bool:
    stack = service.spec.labels.get(STACK)
    if stack and stack == other.spec.labels.get(STACK):
        return True
    networks = {attachment.target for attachment in service.spec.task_template.networks}
    networks.discard(proxy_network.NETWORK_ID)  # its tasks cannot reach each other
    return any(attachment.target in networks for attachment in other.spec.task_template.networks)


def needed_by(view: View, service: Service) -> set[str]:
    """Return the ids of the services that `service` is known to need."""
    stack = service.spec.labels.get(STACK)
    needed = _needed_services(view, stack, service) if stack else _dependencies(view, service)
    return needed - {service.id}


def outages_of_needed(view: View, service: Service) -> list[Incident]:
    """Return the times in which a service that `service` needs had no task."""
    incidents = (one for id in needed_by(view, service) for one in view.find(Incident, subject=id))
    return [incident for incident in incidents if incident.kind is IncidentKind.NO_TASK]


def explains(outage: Incident, crashed_at: dt.datetime) -> bool:
    """Whether a crash falls into `outage`, of which the leader may have learnt later."""
    has_begun = outage.start - AFTERMATH <= crashed_at
    return has_begun and (outage.end is None or crashed_at <= outage.end + AFTERMATH)


def has_lost_its_cause(view: View, service: Service, loop: CrashLoop) -> bool:
    """Whether the last crash came while a needed service was away, and all of those are back."""
    outages = outages_of_needed(view, service)
    crashed_at = loop.tasks[-1].created_at
    are_over = all(outage.end is not None for outage in outages)
    return are_over and any(explains(outage, crashed_at) for outage in outages)


def evidence_start(troubles: list[Trouble], since: dt.datetime, at: dt.datetime) -> dt.datetime:
    """Return from when the failures between `since` and `at` count against a release."""
    return max([since, *(trouble.end for trouble in troubles if trouble.start <= at)])


def _needed_services(view: View, stack: str, service: Service) -> set[str]:
    """Return its dependencies, and the stack's stateful services, which few declare.

    One that depends on `service` is left out, as it may fail because of it.
    """
    stateful = {
        member.id
        for member in view.find(Service, stack=stack)
        if classify_service(member).is_stateful
        if service.id not in _dependencies(view, member)
    }
    return (stateful | _dependencies(view, service)) - {service.id}


def _dependencies(view: View, service: Service) -> set[str]:
    """Return the ids of its declared dependencies, and of theirs."""
    seen: set[str] = set()
    queue = [service]
    while queue:
        for name in dependencies.dependency_names(queue.pop().spec):
            new = [other for other in view.find(Service, name=name) if other.id not in seen]
            seen.update(other.id for other in new)
            queue += new
    return seen


def _outages_of_nodes(view: View, tasks: list[Task], since: dt.datetime) -> Iterator[Incident]:
    """Yield the outages that have hit one of `tasks`.

    Leave out those from before `since`: the release has succeeded in spite of them.
    """
    by_node = defaultdict[str, list[Task]](list)
    for task in tasks:
        if task.node_id:
            by_node[task.node_id].append(task)
    for node_id, own in by_node.items():
        is_in_use = any(task.desired_state.to_run for task in own)
        used_until = max(task.updated_at for task in own) + AFTERMATH
        for incident in view.find(Incident, subject=node_id):
            has_hit = is_in_use or incident.start <= used_until
            if incident.kind in _OF_NODES and incident.start >= since and has_hit:
                yield incident


def _incidents_of_service(
    view: View, id: str, changed: set[str], *, counts_outages: bool
) -> Iterator[Incident]:
    """Yield its kills for memory and its outages, unless the release has taken that memory."""
    incidents = view.find(Incident, subject=id)
    own_kills = []
    for incident in incidents:
        kill = incident.shortage
        if kill is None or kill.kind is not ShortageKind.NODE_MEMORY or kill.grower is None:
            continue
        if kill.grower.service_id in changed:
            own_kills.append(incident)
        else:
            yield incident
    for outage in incidents if counts_outages else ():
        if outage.kind is IncidentKind.NO_TASK and not any(_causes(k, outage) for k in own_kills):
            yield outage


def _causes(kill: Incident, outage: Incident) -> bool:
    return kill.start - AFTERMATH <= outage.start <= (kill.end or kill.start) + AFTERMATH


def _unhealthy_time(task: Task, release: Deployment, now: dt.datetime) -> Trouble | None:
    """An unhealthy stateful task keeps running, so it has no incident."""
    if not task.desired_state.to_run:
        return None
    if task.status.reason is Reason.FAILING_CHECK:
        return Trouble(task.updated_at - _CHECK_DELAY, now + AFTERMATH)
    # A task from before the release that has become healthy after it has recovered.
    healthy_at = task_watch.running_since(task)
    is_later = task.created_at < release.created_at and healthy_at > (release.finished_at or now)
    if task.status.reason is Reason.HEALTHY and is_later:
        return Trouble(healthy_at - _CHECK_DELAY, healthy_at + AFTERMATH)
    return None
