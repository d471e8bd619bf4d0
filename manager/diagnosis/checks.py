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
from manager.diagnosis.alert_problems import alert_delivery_problems
from manager.diagnosis.backup_problems import backup_problems, backups_needed_by
from manager.diagnosis.certificate_problems import (
    certificate_problems,
    client_cert_problems,
    probe_public_hosts,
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
from manager.diagnosis.route_problems import probe_through_proxy, traffic_problems
from manager.diagnosis.service_problems import service_problems
from manager.diagnosis.shortage_problems import (
    is_shortage_of,
    put_shortages_first,
    shortage_problems,
)
from manager.diagnosis.volume_change_problems import volume_change_problems
from manager.routes import proxy_service
from manager.routes.traffic_history import TrafficHistory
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
    return sorted(found, key=lambda problem: problem.severity)


async def diagnose(
    snapshot: ClusterSnapshot,
    whole: View,
    own_id: str,
    *,
    only: Service | None = None,
    traffic: TrafficHistory | None = None,
) -> list[Problem]:
    """Run the checks, and probe the routes. With `only`, return what affects this service.

    `whole` also has what the caller may not see, such as the proxy. `own_id` is this node's id.
    """
    view = snapshot.view
    steps = view.count(Task) * view.count(Node)
    found = await run_cpu_bound(
        steps, lambda: _run_checks_for(snapshot, only) if only else run_checks(snapshot)
    )
    routed = [only] if only else view.find(Service, routed=True)
    probed = await probe_routes(whole, routed, own_id)
    errors = [one for one in found if one.severity == "error"]
    found += probed
    if traffic is not None:
        found += traffic_problems(view, routed, traffic, probed + errors, snapshot.now)
        releases = release_error_problems(view, traffic, snapshot.now)
        found += [
            release
            for release in releases
            if not only or release.name == only.spec.labels.get(STACK)
        ]
    found.sort(key=lambda problem: problem.severity)
    return put_shortages_first(view, found, snapshot.now)


def _run_checks_for(snapshot: ClusterSnapshot, service: Service) -> list[Problem]:
    view = snapshot.view
    # A probe tries one proxy, but visitors come through all of them.
    proxy = proxy_service.find(view) if ROUTE in service.spec.labels else None
    found = run_checks(dataclasses.replace(snapshot, focus=[*filter(None, (service, proxy))]))
    of_proxy = [one for one in found if proxy and one.id == proxy.id and one.severity == "error"]
    backups = backups_needed_by(view, service)
    return [one for one in found if _affects(snapshot, one, service, backups)] + of_proxy


def _affects(
    snapshot: ClusterSnapshot, problem: Problem, service: Service, backups: set[str]
) -> bool:
    return (
        problem.id == service.id
        # On a full disk, a task still counts as running while its writes fail.
        or is_shortage_of(snapshot.view, problem, service.id, snapshot.now)
        or (problem.kind, problem.name) == ("stack", service.spec.labels.get(STACK))
        or (problem.kind == "backup" and problem.name in backups)
        or affects_service_network(problem.kind, problem.name, service)
    )


async def probe_routes(whole: View, routed: Sequence[Service], own_id: str) -> list[Problem]:
    """Return the problems that only requests to the routes of `routed` show. It takes seconds.

    Do not filter them by service: those of the proxy affect every route.
    """
    inside, outside = await asyncio.gather(
        probe_through_proxy(whole, routed, own_id), probe_public_hosts(whole, routed)
    )
    return inside + outside
