"""Finds routes that do not answer, or answer with errors, although their tasks run.

Tasks that do not run are reported with their service, and so are those of the proxy.
"""

import asyncio
import datetime as dt
from collections.abc import Iterable, Iterator, Sequence

from common.model import extension_labels, routes
from common.model.node import Node
from common.model.remedy import OR, Words, command, guess
from common.model.service import Service
from common.model.task import Task, TaskState
from common.probes.http_probe import RESPONSE_S
from common.protocol.problem import Problem
from common.waiting import at_most
from manager.diagnosis.advice import REASONS_MAX, format_names, service_update_command
from manager.queries.nodes import hostname_or_id
from manager.routes import proxy_service
from manager.routes.listing import service_routes
from manager.routes.status import (
    RouteStatus,
    probe_routes,
    route_statuses,
    sample_routes,
    unresponsive_proxies,
)
from manager.routes.traffic_history import TrafficHistory
from manager.store.view import View

RETRIES, RETRY_S = 2, 1.0  # a single response with an error is no outage
TOTAL_S = 22.0  # other managers wait 30 seconds for the leader's answer


async def probe_through_proxy(
    view: View, services: Sequence[Service], own_id: str
) -> list[Problem]:
    """Try some routes for each port of each of `services`. Return the problems."""
    some = sample_routes(
        route_statuses(view, (one for of in services for one in service_routes(of)))
    )
    if not some and all(service.spec.name != routes.PROXY for service in services):
        return []
    answers, hanging = await asyncio.gather(
        _try_with_retries(view, some, own_id), unresponsive_proxies(view)
    )
    return [*route_problems(view, answers), *_proxy_problems(view, hanging)]


async def _try_with_retries(view: View, some: list[RouteStatus], own_id: str) -> list[RouteStatus]:
    clock = asyncio.get_running_loop().time
    start = clock()
    answers = {one.name: one for one in await probe_routes(view, some, own_id)}
    # Silence has lasted by now, but a connection can also break at once.
    is_early = clock() - start < RESPONSE_S
    async with at_most(start + TOTAL_S - clock()):
        for _ in range(RETRIES):
            failing = [
                one
                for one in answers.values()
                if not one.is_working
                and (one.status or (is_early and one.answer == routes.NO_RESPONSE))
            ]
            if failing:
                await asyncio.sleep(RETRY_S)
                answers |= {one.name: one for one in await probe_routes(view, failing, own_id)}
    return [*answers.values()]


def traffic_problems(
    view: View,
    services: Iterable[Service],
    traffic: TrafficHistory,
    known: Iterable[Problem],
    now: dt.datetime,
) -> Iterator[Problem]:
    """Yield the services whose visitors keep getting errors that `known` does not explain."""
    explained = {one.id for one in known}
    for service in (one for one in services if one.id not in explained):
        tasks = view.find(Task, service_id=service.id)
        starts = [one.updated_at for one in tasks if one.status.state is TaskState.RUNNING]
        failing = {
            route.name: found
            for route in service_routes(service)
            if starts and route.check != routes.CHECK_OFF
            if (found := traffic.persistent_errors(route.name, min(starts), now))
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
                + command("service", "logs", routes.PROXY),
            )


def _proxy_problems(view: View, hanging: list[Node]) -> Iterator[Problem]:
    if hanging and (proxy := proxy_service.find(view)) is not None:
        yield Problem(
            severity="error",
            kind="service",
            id=proxy.id,
            name=routes.PROXY,
            text=f"does not answer on {format_names(map(hostname_or_id, hanging))}",
            reasons=("its task takes connections there, but hangs or is overloaded",),
            remedy="replace its tasks: " + service_update_command(proxy, "--force"),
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
        yield Problem(
            severity="warning" if own[0].is_working else "error",
            kind="service",
            id=id,
            name=own[0].service,
            text=f"{what} at {format_names(route.name for route in own)}",
            reasons=(reason,),
            remedy=remedy,
        )


def _cause(view: View, service: Service, route: RouteStatus) -> tuple[str, Words] | None:
    """Return the reason why `route` does not answer, and the remedy; or None."""
    if (proxy := proxy_service.find(view)) is None:
        return f"service {routes.PROXY} was removed", "create it again: " + service_update_command(
            service
        )
    if not route.proxies:
        return "no proxy runs on any node", "see why: " + command("why", routes.PROXY)
    if route.answer == routes.NO_ROUTE:
        return (
            "its tasks run, but the proxy has not loaded the route",
            "see the proxy's log: "
            + command("service", "logs", routes.PROXY)
            + OR
            + "replace the proxy's tasks: "
            + service_update_command(proxy, "--force"),
        )
    if route.answer == routes.NO_TASK:
        return (
            f"its tasks run, but the proxy cannot connect to their port {route.port}",
            guess(f"let the program listen at 0.0.0.0:{route.port}, not at 127.0.0.1")
            + OR
            + guess(f"name its port in the label {extension_labels.ROUTE}"),
        )
    if route.answer == routes.NO_RESPONSE:
        return (
            route.result_text,
            "see its log: "
            + command("service", "logs", service.spec.name)
            + OR
            + guess("if it hangs, add a health check, and replace its tasks: ")
            + service_update_command(service, "--force"),
        )
    if route.maintenance:
        return f"{route.result_text} with Retry-After", "end the application's maintenance mode"
    if route.status and not route.is_working:
        return (
            route.result_text,
            "see its log, and those of the services behind it: "
            + command("service", "logs", service.spec.name)
            + OR
            + guess(
                f"if that is intended, set the label {extension_labels.ROUTE_CHECK} to another "
                "path or to off"
            ),
        )
    return None
