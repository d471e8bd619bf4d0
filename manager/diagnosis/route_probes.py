"""Asks the monitor for the results that the diagnosis of routes needs."""

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from typing import Any

from common.model import routes
from common.model.extension_labels import ROUTE
from common.model.service import Service
from common.waiting import at_most
from manager.acme import https_checks
from manager.routes import status
from manager.routes.listing import service_routes
from manager.routes.monitor import FAILURES_MIN, RouteMonitor
from manager.routes.probes import Result, SharedProbes, loop_time
from manager.store.view import View

QUICK_S = 2.0  # so long does a user wait for the probes
PAUSE_S = 30.0  # between the probes for consoles; each is a request to a user's program
PAUSE_AFTER_PROBLEM_S = 5.0


async def probe_now(
    monitor: RouteMonitor, whole: View, services: Sequence[Service], timeout_s: float
) -> None:
    """Wait until the routes of `services` have new results. Slower probes go on afterwards."""
    async with at_most(timeout_s):
        if tasks := _start(monitor, whole, services, is_urgent=True):
            await asyncio.wait(tasks)
        names = [route.name for route in monitor.watched_pages(whole, services)]
        while tasks and any(_is_repeated(monitor.pages.results.get(name)) for name in names):
            await monitor.pages.wait_for_result()


def probe_if_due(monitor: RouteMonitor, whole: View, services: Sequence[Service]) -> bool:
    """Start the probes whose results are old. Return whether some route has no result yet."""
    if not _start(monitor, whole, services, is_urgent=False):
        return False
    served = (route for route in monitor.watched_pages(whole, services) if route.tasks)
    hosts = {route.host for service in services for route in service_routes(service)}
    nodes = status.proxy_nodes(whole) if concerns_proxy(services) else []
    return not (
        all(route.name in monitor.pages.results for route in served)
        and all(node.id in monitor.proxies.results for node in nodes)
        and (not nodes or hosts <= monitor.visits.results.keys())
    )


def exposed_services(view: View) -> list[Service]:
    """Return the services with routes or published ports."""
    return [each for each in view.find(Service) if ROUTE in each.spec.labels or each.endpoint.ports]


def concerns_proxy(services: Sequence[Service]) -> bool:
    return any(service_routes(service) or service.spec.name == routes.PROXY for service in services)


def _start(
    monitor: RouteMonitor, whole: View, services: Sequence[Service], *, is_urgent: bool
) -> list[asyncio.Task[Any]]:
    if not monitor.is_probing:
        return []
    nodes = status.proxy_nodes(whole) if concerns_proxy(services) else []
    # A request that hangs says nothing about what the user has just mended.
    since = loop_time() - QUICK_S if is_urgent else -math.inf

    def is_due(probes: SharedProbes[Any], name: str, service_id: str = "") -> bool:
        result = probes.results.get(name)
        if is_urgent or result is None or result.sent_at < monitor.changed_at(service_id):
            return True
        pause_s = PAUSE_AFTER_PROBLEM_S if result.failures else PAUSE_S
        return loop_time() - result.ended_at >= pause_s

    pages = [
        route
        for route in monitor.watched_pages(whole, services)
        if is_due(monitor.pages, route.name, route.service_id)
    ]
    proxies = {
        node.id: partial(status.proxy_hangs, node.status.addr)
        for node in nodes
        if is_due(monitor.proxies, node.id)
    }
    listed = [route for service in services for route in service_routes(service)]
    due = [route for route in listed if is_due(monitor.visits, route.host, route.service_id)]
    return [
        *monitor.start_probes(whole, pages, since).values(),
        *monitor.proxies.start(proxies, since).values(),
        *https_checks.start_visits(monitor, whole, due, since).values(),
    ]


def _is_repeated(result: Result[Any] | None) -> bool:
    """Whether the monitor is still finding out if a failure lasts."""
    return result is not None and 0 < result.failures < FAILURES_MIN
