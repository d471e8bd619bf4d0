"""Lists the checks, and runs them."""

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence

from common.cpu_offload import run_in_thread
from common.model.caller_context import non_admin_caller
from common.model.extension_labels import ROUTE, STACK
from common.model.service import Service
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.api.diagnosis_subject import Subject
from manager.diagnosis import role_advice
from manager.diagnosis.alert_problems import alert_delivery_problems
from manager.diagnosis.backup_problems import backup_problems, backups_needed_by
from manager.diagnosis.certificate_problems import (
    certificate_problems,
    client_cert_problems,
)
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.connectivity_problems import affects_service_network, connectivity_problems
from manager.diagnosis.container_name_problems import container_name_problems
from manager.diagnosis.crash_problems import crash_problems
from manager.diagnosis.deployment_problems import (
    deployment_problems,
    file_conflict_problems,
    release_error_problems,
)
from manager.diagnosis.manager_problems import manager_problems
from manager.diagnosis.node_problems import has_taken_port_of, host_name_problems, node_problems
from manager.diagnosis.port_problems import port_problems
from manager.diagnosis.route_probes import QUICK_S, probe_now
from manager.diagnosis.route_problems import (
    maintenance_problems,
    open_route_problems,
    probed_problems,
    slowness_problems,
    traffic_problems,
)
from manager.diagnosis.service_problems import service_problems, with_task_errors
from manager.diagnosis.shared_causes import with_summaries
from manager.diagnosis.shortage_problems import (
    is_shortage_of,
    put_shortages_first,
    shortage_problems,
)
from manager.diagnosis.stopped_stacks import stopped_stack_problems
from manager.diagnosis.update_advice import held_drain_problems
from manager.diagnosis.volume_change_problems import volume_change_problems
from manager.routes import proxy_service
from manager.routes.listing import exposed_services
from manager.routes.monitor import RouteMonitor
from manager.routes.readings import read_routes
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
    held_drain_problems,
    stopped_stack_problems,
    crash_problems,
    port_problems,
    container_name_problems,
    maintenance_problems,
    open_route_problems,
    certificate_problems,
    client_cert_problems,
    deployment_problems,
    file_conflict_problems,
    volume_change_problems,
    backup_problems,
    alert_delivery_problems,
    probed_problems,
    traffic_problems,
    slowness_problems,
    release_error_problems,
)
# These name no cause, so they count only for a service without an earlier error or failed probe.
_SYMPTOM_CHECKS = (traffic_problems, slowness_problems)


def run_checks(
    snapshot: ClusterSnapshot, cached: Mapping[Check, Iterable[Problem]] | None = None
) -> list[Problem]:
    """Return absent volumes, shortages, other errors and warnings, each in the order of `CHECKS`.

    `cached` has the results of checks that the caller keeps up to date, with their task errors.
    """
    return _for_caller(with_summaries(snapshot.view, _find_problems(snapshot, cached)))


def _find_problems(
    snapshot: ClusterSnapshot, cached: Mapping[Check, Iterable[Problem]] | None = None
) -> list[Problem]:
    view = snapshot.view
    found: list[Problem] = []
    explained: set[str] = set()
    for check in CHECKS:
        if cached and check in cached:
            problems = list(cached[check])
        else:
            problems = [with_task_errors(view, problem) for problem in check(snapshot)]
        if check in _SYMPTOM_CHECKS:
            problems = [problem for problem in problems if problem.id not in explained]
        explained.update(
            problem.id
            for problem in problems
            if problem.severity == "error" or check is probed_problems
        )
        found += problems
    found.sort(key=lambda problem: problem.severity)
    return _put_absent_homes_first(put_shortages_first(view, found, snapshot.now))


def _for_caller(problems: list[Problem]) -> list[Problem]:
    if caller := non_admin_caller():
        return [role_advice.for_caller(problem, caller) for problem in problems]
    return problems


def _put_absent_homes_first(problems: list[Problem]) -> list[Problem]:
    """Until a volume is back, an update or a rollback of its stack would only wait, and fail."""
    waiting = [p for p in problems if p.severity == "error" and p.reason_code == Reason.VOLUME_HOME]
    if not waiting:
        return problems
    causes = [p for p in problems if p.severity == "error" and p.kind in ("cluster", "node")]
    first = {id(problem) for problem in (*causes, *waiting)}
    return [*causes, *waiting, *(problem for problem in problems if id(problem) not in first)]


async def diagnose(
    snapshot: ClusterSnapshot,
    whole: View,
    monitor: RouteMonitor,
    subject: Subject | None = None,
    *,
    is_hurried: bool = True,
) -> list[Problem]:
    """Probe the routes, and run the checks. With `subject`, return what affects it.

    `whole` also has what the caller may not see, such as the proxy. `is_hurried`: a user waits.
    """
    view = snapshot.view
    if subject is None or subject.node_id:
        routed = exposed_services(view)
    else:
        routed = list(subject.services)
    await probe_now(monitor, whole, routed, QUICK_S if is_hurried else PROBE_S)
    readings = read_routes(monitor, whole, routed, is_hurried=is_hurried)
    probed = dataclasses.replace(snapshot, routes=readings)
    return await run_in_thread(lambda: _run_checks_for(probed, whole, subject))


def _run_checks_for(
    snapshot: ClusterSnapshot, whole: View, subject: Subject | None
) -> list[Problem]:
    if subject is None:
        return run_checks(snapshot)
    view = snapshot.view
    # A probe tries one proxy, but visitors come through all of them.
    has_routes = any(ROUTE in service.spec.labels for service in subject.services)
    proxy = proxy_service.find(whole) if has_routes else None
    if not subject.node_id:
        visible_proxy = view.get(Service, proxy.id) if proxy else None
        focus = [*filter(None, (*subject.services, visible_proxy))]
        snapshot = dataclasses.replace(snapshot, focus=focus)
    backups = {name for service in subject.services for name in backups_needed_by(view, service)}
    ids = subject.ids
    found = [
        problem
        for problem in _find_problems(snapshot)
        if not ids.isdisjoint(_ids(problem))
        or any(_affects(snapshot, problem, service, backups) for service in subject.services)
        or (proxy is not None and problem.id == proxy.id and problem.severity == "error")
    ]
    if subject.stack:  # deployments fail because of their services
        found.sort(key=lambda problem: (problem.severity, problem.kind == "stack"))
    if subject.stack or subject.node_id:  # a summary refers to single services for the details
        found = with_summaries(view, found)
    return _for_caller(found)


def _ids(problem: Problem) -> tuple[str, ...]:
    return problem.id, *problem.nodes, *filter(None, [problem.caused_by])


def _affects(
    snapshot: ClusterSnapshot, problem: Problem, service: Service, backups: set[str]
) -> bool:
    return (
        # On a full disk, a task still counts as running while its writes fail.
        is_shortage_of(snapshot.view, problem, service.id, snapshot.now)
        or has_taken_port_of(snapshot.view, problem, service)
        or (problem.kind, problem.name) == ("stack", service.spec.labels.get(STACK))
        or (problem.kind == "backup" and problem.name in backups)
        or affects_service_network(snapshot.view, problem.kind, problem.name, service)
    )
