"""Begins and ends the maintenance of host names, and finds out whether the proxies follow.

A maintenance belongs to the host's stack. It stays while the host has no route, so that a service
can be created anew during it, and has no effect on another stack that takes the name.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from common.audit_context import current_audit_context
from common.errors import Invalid, NotFound
from common.model.caller_context import non_admin_caller
from common.model.node import Node, NodeState
from common.model.routes import wildcard_for_host
from common.model.service import RouteMaintenance
from common.model.task import Task, TaskState
from common.protocol import route_settings
from common.protocol.usage_history import RouteTraffic
from manager.queries import visibility
from manager.routes import proxy_service
from manager.routes.listing import ServiceRoute, all_routes
from manager.store.view import Tx, View

CONFIRM_S = 15.0
_POLL_S = 0.2

ReadCounters = Callable[[list[Node]], Awaitable[Mapping[str, Sequence[RouteTraffic]]]]


def maintenance_id(stack: str, host: str) -> str:
    return f"{stack}/{host}"


def find(view: View, route: ServiceRoute) -> RouteMaintenance | None:
    return view.get(RouteMaintenance, maintenance_id(route.stack, route.host))


def parse_allow(text: str) -> tuple[str, ...]:
    """Parse address ranges such as 10.0.0.0/8,192.0.2.1. Raises Invalid."""
    if not text.replace(",", " ").strip():
        return ()
    try:
        return route_settings.parse_ranges(text.lower())
    except ValueError as error:
        raise Invalid(f"--allow: {error}") from None


def begin(tx: Tx, host: str, allow: tuple[str, ...]) -> RouteMaintenance:
    """Begin the maintenance of `host`, or change its ranges. Raises NotFound, Invalid, Conflict."""
    routes = _visible_routes(tx, host)
    if not routes:
        raise _no_route(tx, host)
    if all(route.redirect for route in routes):
        raise Invalid(f"{host} only redirects to {routes[0].redirect}; name that host instead")
    old = find(tx, routes[0])
    if old is not None and old.allow == allow:
        return old
    stack = routes[0].stack
    base = old or RouteMaintenance(id=maintenance_id(stack, host), host=host, stack=stack)
    new = replace(base, allow=allow, token=secrets.token_hex(16))
    tx.put(new)
    return new


def end(tx: Tx, host: str) -> None:
    """End the maintenance of `host`, if it has one. Raises NotFound."""
    caller = non_admin_caller()
    stored = [
        maintenance
        for maintenance in tx.find(RouteMaintenance)
        if maintenance.host == host
        if caller is None or caller.can_access_stack(maintenance.stack)
    ]
    if not stored and not _visible_routes(tx, host):
        raise _no_route(tx, host)
    for maintenance in stored:
        tx.delete(RouteMaintenance, maintenance.id)


def end_for_stack(tx: Tx, stack: str) -> None:
    for maintenance in tx.find(RouteMaintenance):
        if maintenance.stack == stack:
            tx.delete(RouteMaintenance, maintenance.id)


def _visible_routes(view: View, host: str) -> list[ServiceRoute]:
    routes = (route for route in all_routes(view) if route.host == host)
    return [route for route in routes if visibility.is_visible(route.service)]


def _no_route(view: View, host: str) -> NotFound:
    if any(route.host == host for route in all_routes(view)):
        current_audit_context().aimed_at = host
    elif _visible_routes(view, wildcard := wildcard_for_host(host)):
        return NotFound(
            f"{host[:260]!r} has no route of its own; name '{wildcard}', for all its hosts"
        )
    return NotFound(
        f"no route has the host {host[:260]!r}; name one without scheme, port or path, from: "
        "shoal route ls"
    )


def nodes_with_proxy(view: View) -> list[Node]:
    """Return the nodes whose proxy ran when they last reported. A silent one may still serve."""
    proxy = proxy_service.find(view)
    tasks = view.find(Task, service_id=proxy.id) if proxy is not None else []
    node_ids = {task.node_id for task in tasks if task.status.state is TaskState.RUNNING}
    return [node for node in view.find(Node) if node.id in node_ids]


def is_down(node: Node) -> bool:
    return node.status.state is NodeState.DOWN


async def wait_for_proxies(
    nodes: Sequence[Node], route_names: Sequence[str], digest: str, read: ReadCounters
) -> list[Node]:
    """Wait until the proxies have the maintenance with `digest`, or none if that is empty.

    Return the nodes that have not confirmed it within `CONFIRM_S`. Those that are down cannot.
    """

    def has_confirmed(counters: Sequence[RouteTraffic]) -> bool:
        loaded = {counter.route: counter.maintenance for counter in counters}
        return all(loaded.get(name) == digest for name in route_names)

    pending = list(nodes)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONFIRM_S):
            while True:
                answers = await read(pending)
                pending = [node for node in pending if not has_confirmed(answers.get(node.id, ()))]
                if all(map(is_down, pending)):
                    break
                await asyncio.sleep(_POLL_S)
    return pending
