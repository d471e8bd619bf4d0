"""Finds routes that do not answer, although their tasks run.

Tasks that do not run are reported with their service, and so are those of the proxy.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence

from common.model import extension_labels, routes
from common.model.node import Node
from common.model.remedy import OR, Words, command
from common.model.service import Service
from manager.diagnosis.advice import listed, update
from manager.diagnosis.problems import Problem
from manager.routes import proxy_service
from manager.routes.listing import routes_of
from manager.routes.status import RESPONSE_S, RouteStatus, hanging_proxies, statuses, tried
from manager.store.view import View
from manager.volume_rules.nodes import name_of


async def tried_routes(view: View, services: Sequence[Service], own_id: str) -> list[Problem]:
    """Try one route for each port of each of `services`. Return the problems."""
    found = statuses(view, (route for service in services for route in routes_of(service)))
    some = {(route.service_id, route.port): route for route in reversed(found)}
    if not some and all(service.spec.name != routes.PROXY for service in services):
        return []
    answers, hanging = await asyncio.gather(
        tried(view, [*some.values()], own_id), hanging_proxies(view)
    )
    return [*route_problems(view, answers), *_proxy_problems(view, hanging)]


def _proxy_problems(view: View, hanging: list[Node]) -> Iterator[Problem]:
    if hanging and (proxy := proxy_service.find(view)) is not None:
        yield Problem(
            severity="error",
            kind="service",
            id=proxy.id,
            name=routes.PROXY,
            text=f"does not answer on {listed(map(name_of, hanging))}",
            reasons=("its task takes connections there, but hangs or is overloaded",),
            remedy="replace its tasks: " + update(proxy, "--force"),
        )


def route_problems(view: View, found: Iterable[RouteStatus]) -> Iterator[Problem]:
    """Yield one problem for each service and cause."""
    alike: dict[tuple[str, str, Words], list[RouteStatus]] = {}
    for route in found:
        service = view.get(Service, route.service_id)
        if service is not None and (cause := _cause(view, service, route)):
            alike.setdefault((service.id, *cause), []).append(route)
    for (id, reason, remedy), own in alike.items():
        yield Problem(
            severity="warning" if own[0].answer == routes.NO_RESPONSE else "error",  # or it is slow
            kind="service",
            id=id,
            name=own[0].service,
            text=f"does not answer at {listed(route.name for route in own)}",
            reasons=(reason,),
            remedy=remedy,
        )


def _cause(view: View, service: Service, route: RouteStatus) -> tuple[str, Words] | None:
    """Return the reason why `route` does not answer, and the remedy; or None."""
    if (proxy := proxy_service.find(view)) is None:
        return f"service {routes.PROXY} was removed", "create it again: " + update(service)
    if not route.proxies:
        return "no proxy runs on any node", "see why: " + command("why", routes.PROXY)
    if route.answer == routes.NO_ROUTE:
        return (
            "its tasks run, but the proxy has not loaded the route",
            "see the proxy's log: "
            + command("service", "logs", routes.PROXY)
            + OR
            + "replace the proxy's tasks: "
            + update(proxy, "--force"),
        )
    if route.answer == routes.NO_TASK:
        return (
            f"its tasks run, but the proxy cannot connect to their port {route.port}",
            f"let the program listen at 0.0.0.0:{route.port}, not at 127.0.0.1"
            + OR
            + f"name its port in the label {extension_labels.ROUTE}",
        )
    if route.answer == routes.NO_RESPONSE:
        return (
            f"a HEAD request to port {route.port} got no HTTP response in {RESPONSE_S:g} s",
            "see its log: "
            + command("service", "logs", service.spec.name)
            + OR
            + "if it hangs, add a health check, and replace its tasks: "
            + update(service, "--force"),
        )
    return None
