"""Lists the checks, and runs them."""

import asyncio
import dataclasses
from collections.abc import Callable, Iterable, Sequence

from common.cpu_offload import run_cpu_bound
from common.model.extension_labels import ROUTE, STACK
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.protocol.problem import Problem
from manager.api.diagnosis_subject import Subject
from manager.diagnosis.alert_problems import alert_delivery_problems
from manager.diagnosis.backup_problems import backup_problems, backups_needed_by
from manager.diagnosis.certificate_problems import (
    certificate_problems,
    client_cert_problems,
)
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.connectivity_problems import affects_service_network, connectivity_problems
from manager.diagnosis.crash_problems import crash_problems
from manager.diagnosis.deployment_problems import (
    deployment_problems,
    file_conflict_problems,
    release_error_problems,
)
from manager.diagnosis.manager_problems import manager_problems
from manager.diagnosis.node_problems import host_name_problems, node_problems
from manager.diagnosis.port_problems import port_problems
from manager.diagnosis.route_probes import QUICK_S, exposed_services, probe_now
from manager.diagnosis.route_problems import (
    maintenance_problems,
    open_route_problems,
    probed_problems,
    slowness_problems,
    traffic_problems,
)
from manager.diagnosis.service_problems import service_problems, with_task_errors
from manager.diagnosis.shortage_problems import (
    is_shortage_of,
    put_shortages_first,
    shortage_problems,
)
from manager.diagnosis.volume_change_problems import volume_change_problems
from manager.routes import proxy_service
from manager.routes.monitor import RouteMonitor
from manager.routes.status import PROBE_S
from manager.store.view import View

# A check does no I/O. It may run in a thread, and for a console up to four times a second.
Check = Callable[[ClusterSnapshot], Iterable[Problem]]

CHECKS: Sequence[Check] = (
    shortage_problems,
    manager_problems,
    host_name_problems,
    connectivity_problems,
    node_problems,
    service_problems,
    crash_problems,
    port_problems,
    maintenance_problems,
    open_route_problems,
    certificate_problems,
    client_cert_problems,
    deployment_problems,
    file_conflict_problems,
    volume_change_problems,
    backup_problems,
    alert_delivery_problems,
)


def run_checks(snapshot: ClusterSnapshot, *, skip: Sequence[Check] = ()) -> list[Problem]:
    """Return errors before warnings, and both in the order of `CHECKS`."""
    found = (problem for check in CHECKS if check not in skip for problem in check(snapshot))
    listed = (with_task_errors(snapshot.view, problem) for problem in found)
    return sorted(listed, key=lambda problem: problem.severity)


async def diagnose(
    snapshot: ClusterSnapshot,
    whole: View,
    monitor: RouteMonitor,
    subject: Subject | None = None,
    *,
    is_hurried: bool = True,
) -> list[Problem]:
    """Run the checks, and probe the routes. With `subject`, return what affects it.

    `whole` also has what the caller may not see, such as the proxy. `is_hurried`: a user waits.
    """
    view = snapshot.view
    if subject is None or subject.node_id:
        routed = exposed_services(view)
    else:
        routed = list(subject.services)
    steps = view.count(Task) * view.count(Node)
    found, _ = await asyncio.gather(
        run_cpu_bound(steps, lambda: _run_checks_for(snapshot, subject)),
        probe_now(monitor, whole, routed, QUICK_S if is_hurried else PROBE_S),
    )
    probed = probed_problems(monitor, whole, routed, is_hurried=is_hurried)
    errors = [one for one in found if one.severity == "error"]
    probed += traffic_problems(view, routed, monitor.traffic, probed + errors, snapshot.now)
    probed += slowness_problems(monitor, routed, probed + errors, snapshot.now)
    if subject is not None and subject.node_id:
        probed = [problem for problem in probed if not subject.ids.isdisjoint(_ids(problem))]
    found += probed
    stacks = {service.spec.labels.get(STACK) for service in subject.services} if subject else None
    releases = release_error_problems(view, monitor.traffic, snapshot.now)
    found += [release for release in releases if stacks is None or release.name in stacks]
    # Deployments fail because of their services.
    is_stack = subject is not None and bool(subject.stack)
    found.sort(key=lambda problem: (problem.severity, is_stack and problem.kind == "stack"))
    return put_shortages_first(view, found, snapshot.now)


def _run_checks_for(snapshot: ClusterSnapshot, subject: Subject | None) -> list[Problem]:
    if subject is None:
        return run_checks(snapshot)
    view = snapshot.view
    # A probe tries one proxy, but visitors come through all of them.
    has_routes = any(ROUTE in service.spec.labels for service in subject.services)
    proxy = proxy_service.find(view) if has_routes else None
    if not subject.node_id:
        snapshot = dataclasses.replace(snapshot, focus=[*filter(None, (*subject.services, proxy))])
    backups = {name for service in subject.services for name in backups_needed_by(view, service)}
    ids = subject.ids
    return [
        problem
        for problem in run_checks(snapshot)
        if not ids.isdisjoint(_ids(problem))
        or any(_affects(snapshot, problem, service, backups) for service in subject.services)
        or (proxy is not None and problem.id == proxy.id and problem.severity == "error")
    ]


def _ids(problem: Problem) -> tuple[str, ...]:
    return problem.id, *problem.nodes


def _affects(
    snapshot: ClusterSnapshot, problem: Problem, service: Service, backups: set[str]
) -> bool:
    return (
        # On a full disk, a task still counts as running while its writes fail.
        is_shortage_of(snapshot.view, problem, service.id, snapshot.now)
        or (problem.kind, problem.name) == ("stack", service.spec.labels.get(STACK))
        or (problem.kind == "backup" and problem.name in backups)
        or affects_service_network(problem.kind, problem.name, service)
    )
