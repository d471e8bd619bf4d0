"""Finds routes that do not answer, or answer with errors, although their tasks run.

Tasks that do not run are reported with their service, and so are those of the proxy.
"""

import datetime as dt
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model import extension_labels, proxy_network, routes
from common.model.extension_labels import STACK
from common.model.node import Node
from common.model.remedy import OR, Words, command, guess
from common.model.service import RouteMaintenance, Service
from common.model.task import Task, TaskState
from common.probes import http_probe
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.diagnosis.advice import REASONS_MAX, format_names, service_update_command
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.route_probes import PAUSE_S, QUICK_S, concerns_proxy
from manager.queries import sidecars
from manager.queries.nodes import hostname_or_id
from manager.routes import maintenance, proxy_service, validation
from manager.routes.listing import service_routes
from manager.routes.monitor import FAILURES_MIN
from manager.routes.probes import ProbeReadings, R
from manager.routes.readings import RouteReadings
from manager.routes.status import RouteStatus, proxy_nodes
from manager.routes.traffic_history import SLOWER, SLOWER_S, TrafficHistory, TrafficSample
from manager.store.view import View
from manager.verdicts import outside_causes

SILENT_S = 0.8 * QUICK_S  # so that `shoal why` sees it before it answers
_RESULT_S = 3 * PAUSE_S  # older results say nothing


def probed_problems(snapshot: ClusterSnapshot) -> list[Problem]:
    """Return what the results of the probes show. Those of the proxy affect each route."""
    readings = snapshot.routes
    if readings is None:
        return []
    whole = readings.whole
    hanging = [
        node
        for node in (proxy_nodes(whole) if concerns_proxy(readings.services) else ())
        if _last_value(readings.proxies, node.id, failures_min=1)
        or readings.proxies.silent_s.get(node.id, 0) >= SILENT_S
    ]
    answers = [
        route.with_answer(_last_value(readings.pages, route.name) if route.tasks else None)
        for route in readings.watched
    ]
    problems = [*route_problems(whole, answers), *_proxy_problems(whole, hanging)]
    if not hanging:
        problems += _silence_problems(readings.pages, whole, answers)
    problems += _visit_problems(readings)
    return [replace(problem, reason_code=Reason.NO_ANSWER.value) for problem in problems]


def _last_value(probes: ProbeReadings[R], name: str, failures_min: int = FAILURES_MIN) -> R | None:
    """Return the last result, unless it is old, or a failure that may be a hiccup."""
    result = probes.results.get(name)
    if result is None or probes.at - result.ended_at > _RESULT_S:
        return None
    is_new = probes.at - result.failing_since < SILENT_S
    return None if is_new and 0 < result.failures < failures_min else result.value


def _silence_problems(
    pages: ProbeReadings[RouteStatus], whole: View, answers: Iterable[RouteStatus]
) -> Iterator[Problem]:
    """Yield the services whose pages take far longer than before. Slow ones get a warning."""
    silent: dict[str, list[RouteStatus]] = {}
    for route in answers:
        is_reported = route.answer and not route.is_working
        if route.tasks and not is_reported and pages.silent_s.get(route.name, 0) >= SILENT_S:
            silent.setdefault(route.service_id, []).append(route)
    for id, (route, *others) in silent.items():
        waited_s = pages.silent_s[route.name]
        last = pages.results.get(route.name)
        is_slow = last is not None and waited_s < SLOWER * (last.ended_at - last.sent_at)
        page = routes.health_check_path(route.path, route.check)
        if service := whole.get(Service, id):
            names = format_names(each.name for each in (route, *others))
            is_hidden = all(each.maintenance_page for each in (route, *others))
            yield Problem.for_service(
                service,
                f"is slow at {names}" if is_slow else f"does not answer at {names}",
                _hang_remedy(service),
                [http_probe.describe_status(page, 0, is_loop=False, waited_s=waited_s)],
                "warning" if is_slow or is_hidden or route.check == routes.CHECK_OFF else "error",
            )


def _visit_problems(readings: RouteReadings) -> Iterator[Problem]:
    visits = readings.visits
    for service in readings.services:
        for host in sorted({route.host for route in service_routes(service)}):
            result = visits.results.get(host)
            if result and result.value and visits.at - result.ended_at < _RESULT_S:
                text = f"visitors cannot open https://{host}"
                yield Problem.for_service(service, text, result.value.remedy, [result.value.reason])


def traffic_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield the services whose visitors keep getting errors."""
    if snapshot.routes is None:
        return
    traffic, pages = snapshot.routes.traffic, snapshot.routes.pages
    for service in snapshot.routes.services:
        tasks = snapshot.view.find(Task, service_id=service.id)
        starts = [one.updated_at for one in tasks if one.status.state is TaskState.RUNNING]
        failing = {
            route.name: found
            for route in service_routes(service)
            if starts and route.check != routes.CHECK_OFF
            if not _awaits_stopped_sidecar(snapshot.view, service, _last_value(pages, route.name))
            if (found := _own_errors(snapshot, traffic, service, route.name, min(starts)))
        }
        if failing:
            yield Problem.for_service(
                service,
                text=f"answers with errors at {format_names(failing)}",
                since=min(one.at for one in failing.values()),
                reasons=tuple(
                    f"{one.errors} of {one.requests} recent requests for {name} got a 5xx status"
                    for name, one in failing.items()
                )[:REASONS_MAX],
                remedy="see its log: "
                + command("service", "logs", service.spec.name)
                + OR
                + "see which requests fail: "
                + command("service", "logs", proxy_network.PROXY),
            )


def _own_errors(
    snapshot: ClusterSnapshot,
    traffic: TrafficHistory,
    service: Service,
    route: str,
    since: dt.datetime,
) -> TrafficSample | None:
    """Return the lasting errors of a route, without those of a node's outage that is over."""
    now = snapshot.now
    if traffic.persistent_errors(route, since, now) is None:  # the search reads all incidents
        return None
    troubles = outside_causes.lost_neighbors(snapshot.view, service, since, now)
    returns = (trouble.end - outside_causes.AFTERMATH for trouble in troubles)
    return traffic.persistent_errors(route, max([since, *(at for at in returns if at < now)]), now)


def slowness_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield the services that have become much slower.

    HAProxy cannot tell a long poll or an upload from a slow page. So the first page has to be slow,
    too. A page such as /health says nothing about the others, so then the requests alone decide.
    """
    readings, now = snapshot.routes, snapshot.now
    if readings is None:
        return
    for service in readings.services:
        reasons = {}
        since = now
        for route in service_routes(service):
            check_s = _check_duration_s(readings.pages, route.name)
            if not route.check and check_s < SLOWER_S:
                continue
            slowdown = readings.traffic.slowdown(route.name, now)
            if slowdown is None:
                continue
            if check_s >= max(SLOWER_S, SLOWER * slowdown.usual_s):
                remark = f"the status check took {check_s:.1f} s"
            elif route.check:
                remark = "long polls and uploads count, too"
            else:
                continue
            since = min(since, slowdown.recent.at)
            reasons[route.name] = (
                f"{slowdown.recent.requests} recent requests for {route.name} took "
                f"{slowdown.recent.latency_s:.1f} s on average, instead of "
                f"{slowdown.usual_s * 1000:.0f} ms before; {remark}"
            )
        if reasons:
            yield Problem.for_service(
                service,
                text=f"has become much slower at {format_names(reasons)}",
                severity="warning",
                since=since,
                reasons=tuple(reasons.values())[:REASONS_MAX],
                remedy="see its log, and those of the services behind it: "
                + command("service", "logs", service.spec.name)
                + OR
                + "see what uses the CPUs: "
                + command("top"),
            )


def _check_duration_s(pages: ProbeReadings[RouteStatus], route_name: str) -> float:
    """Return how long the route's status check has just taken to pass, or 0."""
    check = pages.results.get(route_name)
    if check is None or check.failures or pages.at - check.ended_at > _RESULT_S:
        return 0
    return check.ended_at - check.sent_at


def maintenance_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a warning for each service and host in maintenance, so that none is forgotten."""
    view = snapshot.view
    if not view.count(RouteMaintenance):
        return
    for service in view.find(Service, routed=True):
        by_host = {route.host: maintenance.find(view, route) for route in service_routes(service)}
        for host, stored in by_host.items():
            if stored is None:
                continue
            reason = "visitors get the maintenance page"
            if stored.allow:
                reason += f", except those from {format_names(stored.allow)}"
            yield Problem.for_service(
                service,
                text=f"is in maintenance at {host}",
                severity="warning",
                since=stored.created_at,
                reasons=[reason],
                remedy="when the work is done: " + command("route", "maintenance", "off", host),
            )


def open_route_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a warning for each route that only looks private, as release 0.5.0 has allowed."""
    label = extension_labels.PUBLISH_AT
    for service in snapshot.view.find(Service, routed=True):
        if validation.idle_publish_label(service.spec) is not None:
            yield Problem.for_service(
                service,
                text=f"has the label {label}, which does not cover its routes",
                severity="warning",
                reasons=["the label is for published ports, and the service has none"],
                remedy=f"name the visitors in {extension_labels.ROUTE_ALLOW}, and run: "
                + service_update_command(service, "--label-rm", label),
            )


def _proxy_problems(view: View, hanging: list[Node]) -> Iterator[Problem]:
    if hanging and (proxy := proxy_service.find(view)) is not None:
        yield Problem(
            severity="error",
            kind="service",
            id=proxy.id,
            name=proxy_network.PROXY,
            text=f"does not answer on {format_names(map(hostname_or_id, hanging))}",
            reasons=("its task takes connections there, but hangs or is overloaded",),
            remedy="replace its tasks: " + service_update_command(proxy, "--force"),
            nodes=tuple(node.id for node in hanging),
        )


def route_problems(view: View, found: Iterable[RouteStatus]) -> Iterator[Problem]:
    """Yield one problem for each service and cause."""
    alike: dict[tuple[str, str, Words], list[RouteStatus]] = {}
    for route in found:
        service = view.get(Service, route.service_id)
        if service is not None and (cause := _cause(view, service, route)):
            alike.setdefault((service.id, *cause), []).append(route)
    for (id, reason, remedy), own in alike.items():
        what = "answers with errors" if own[0].status else "does not answer"
        what = "is in maintenance" if own[0].maintenance else what
        is_hidden = all(route.maintenance_page for route in own)  # from visitors
        yield Problem(
            severity="warning" if own[0].is_working or is_hidden else "error",
            kind="service",
            id=id,
            name=own[0].service,
            text=f"{what} at {format_names(route.name for route in own)}",
            reasons=(reason,),
            remedy=remedy,
        )


def _cause(view: View, service: Service, route: RouteStatus) -> tuple[str, Words] | None:
    """Return the reason why `route` does not answer, and the remedy; or None."""
    if route.published:
        return _response_cause(service, route)
    if (proxy := proxy_service.find(view)) is None:
        return (
            f"service {proxy_network.PROXY} was removed",
            "create it again: " + service_update_command(service),
        )
    if not route.proxies:
        return "no proxy runs on any node", "see why: " + command("why", proxy_network.PROXY)
    if route.answer == routes.NO_ROUTE:
        return (
            "its tasks run, but the proxy has not loaded the route",
            "see the proxy's log: "
            + command("service", "logs", proxy_network.PROXY)
            + OR
            + "replace the proxy's tasks: "
            + service_update_command(proxy, "--force"),
        )
    if _awaits_stopped_sidecar(view, service, route):
        return None
    if route.answer == routes.NO_TASK:
        return (
            f"its tasks run, but the proxy cannot connect to their port {route.port}",
            guess(f"let the program listen at 0.0.0.0:{route.port}, not at 127.0.0.1")
            + OR
            + guess(f"name its port in the label {extension_labels.ROUTE}"),
        )
    return _response_cause(service, route)


def _awaits_stopped_sidecar(view: View, service: Service, route: RouteStatus | None) -> bool:
    """Whether the route's port is closed, and may be a sidecar's. See `stopped_stacks.py`."""
    if route is None or route.answer != routes.NO_TASK:
        return False
    return any(sidecar.stopped_at for sidecar in sidecars.sidecars_of(view, service.spec))


def _response_cause(service: Service, route: RouteStatus) -> tuple[str, Words] | None:
    if route.answer == routes.NO_RESPONSE:
        return route.result_text, _hang_remedy(service)
    if route.maintenance:
        return f"{route.result_text} with Retry-After", "end the application's maintenance mode"
    if route.status and not route.is_working:
        return (
            route.result_text,
            "see its log, and those of the services behind it: "
            + command("service", "logs", service.spec.name)
            + OR
            + guess(route.if_intended(has_stack=STACK in service.spec.labels)),
        )
    return None


def _hang_remedy(service: Service) -> Words:
    return (
        "see its log: "
        + command("service", "logs", service.spec.name)
        + OR
        + guess("if it hangs, add a health check, and replace its tasks: ")
        + service_update_command(service, "--force")
    )
