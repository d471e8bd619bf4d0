"""Asks the monitor for the results that the diagnosis of routes needs."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from common.model import proxy_network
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
        tasks = [task for task, _ in _start(monitor, whole, services, loop_time())]
        if tasks:
            await asyncio.wait(tasks)
        if not tasks or not any(map(_is_repeated, monitor.pages.results.values())):
            return
        names = [route.name for route in monitor.watched_pages(whole, services)]
        while any(_is_repeated(monitor.pages.results.get(name)) for name in names):
            await monitor.pages.wait_for_result()


def probe_if_due(
    monitor: RouteMonitor, whole: View, services: Sequence[Service], opened_at: float
) -> bool:
    """Start the probes whose results are old, for a console that was opened at this time.

    Return whether some route or proxy has had no result since then.
    """
    return any(is_first for _, is_first in _start(monitor, whole, services, opened_at))


def concerns_proxy(services: Sequence[Service]) -> bool:
    return any(
        service_routes(service) or service.spec.name == proxy_network.PROXY for service in services
    )


def _start(
    monitor: RouteMonitor, whole: View, services: Sequence[Service], asked_at: float
) -> list[tuple[asyncio.Task[Any], bool]]:
    """Start the probes that are due. Say of each whether it is the first since `asked_at`."""
    if not monitor.is_probing:
        return []
    # A request that has long been hanging says nothing about what the user has just mended.
    since = asked_at - QUICK_S

    def is_lacking(probes: SharedProbes[Any], name: str) -> bool:
        return name not in probes.results or probes.results[name].ended_at < asked_at

    def is_due(probes: SharedProbes[Any], name: str, service_id: str = "") -> bool:
        if is_lacking(probes, name):
            return True
        result = probes.results[name]
        pause_s = PAUSE_AFTER_PROBLEM_S if result.failures else PAUSE_S
        is_old = loop_time() - result.ended_at >= pause_s
        return is_old or result.sent_at < monitor.changed_at(service_id)

    pages = [
        route
        for route in monitor.watched_pages(whole, services)
        if is_due(monitor.pages, route.name, route.service_id)
    ]
    proxies = {
        node.id: partial(status.proxy_hangs, node.status.addr)
        for node in (status.proxy_nodes(whole) if concerns_proxy(services) else ())
        if is_due(monitor.proxies, node.id)
    }
    listed = [route for service in services for route in service_routes(service)]
    visits = [route for route in listed if is_due(monitor.visits, route.host, route.service_id)]
    started: list[tuple[SharedProbes[Any], Mapping[str, asyncio.Task[Any]]]] = [
        (monitor.pages, monitor.start_probes(whole, pages, since)),
        (monitor.proxies, monitor.proxies.start(proxies, since)),
        (monitor.visits, https_checks.start_visits(monitor, whole, visits, since)),
    ]
    return [
        (task, is_lacking(probes, name))
        for probes, tasks in started
        for name, task in tasks.items()
    ]


def _is_repeated(result: Result[Any] | None) -> bool:
    """Whether the monitor is still finding out if a failure lasts."""
    return result is not None and 0 < result.failures < FAILURES_MIN
