"""Warns when a change opens what a password or a list of allowed addresses has protected.

The routes are compared with those just before the change. `previous_spec` would not do: it stays
when a deployment keeps a service, and skips a paused update.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping

from common.model import extension_labels, routes
from common.model.service import Service
from manager.routes.listing import ServiceRoute, all_routes, service_routes
from manager.store.view import View

_Table = Mapping[str, ServiceRoute]  # by `ServiceRoute.name`


def warnings(before: View, after: View, services: Iterable[Service]) -> list[str]:
    """Return the warnings for a change of `services`, which are given as they are in `after`."""
    routed = {one.spec.name: one for one in services if service_routes(one)}
    if not routed:
        return []
    old = {route.name: route for route in all_routes(before)}
    new = {route.name: route for route in all_routes(after)}
    found = list(_lost_protections(old, new, routed))
    for name, service in routed.items():
        earlier = before.find(Service, name=name.lower())
        known = {address for one in earlier for address in _open_addresses(old, one)}
        opened = _open_addresses(new, service)
        found += [text for address, text in opened.items() if address not in known]
    return found


def _lost_protections(old: _Table, new: _Table, changed: Collection[str]) -> Iterator[str]:
    for name, route in {**old, **new}.items():
        was, now = _match(old, route.host, route.path), _match(new, route.host, route.path)
        if was is None or now is None or now.redirect or now.service.spec.name not in changed:
            continue
        has_same_target = (was.service.spec.name, was.port) == (now.service.spec.name, now.port)
        if was.name != now.name and not has_same_target:
            continue  # another program answers there
        kept = _protections(now)
        lost = {label: words for label, words in _protections(was).items() if label not in kept}
        if not lost:
            continue
        remedy = f"set {' and '.join(map(was.label_of, lost))} again"
        if name not in new:
            remedy = f"add {_entry(was.group, name, was.port)} and its options again"
        elif (name in old, was.group) != (True, now.group):
            remedy = f"give it {' and '.join(map(now.label_of, lost))}"
        yield (
            f"route {name} of {now.service.spec.name} loses its {' and its '.join(lost.values())}"
            f"{'' if kept else ', and is open to anyone'}; if that is not intended, {remedy}"
        )


def _open_addresses(table: _Table, service: Service) -> dict[str, str]:
    """Return a warning for each HOST/PATH that leads to a protected path by another, open host."""
    served = [route for route in service_routes(service) if not route.redirect]
    protected = [route for route in served if _protections(route)]
    unprotected = [route for route in served if not _protections(route)]
    found: dict[str, str] = {}
    for locked, other in itertools.product(protected, unprotected):
        if other.host == locked.host or other.port != locked.port:
            continue
        # The widest path at the task that both routes could lead to.
        wide, narrow = sorted((_task_path(locked), _task_path(other)), key=len)
        if not f"{narrow}/".startswith(f"{wide}/"):
            continue
        if not (_serves(table, locked, narrow) and _serves(table, other, narrow)):
            continue
        address = other.host + _public_path(other, narrow)
        remedy = f"add {_entry(locked.group, address, other.port)} to {extension_labels.ROUTE}"
        if other.strips or address == other.name:
            remedy = f"protect {other.name} in the same way"
        found.setdefault(
            address,
            f"{address} is open to anyone, and leads to the same port of {service.spec.name} as "
            f"the protected route {locked.name}; if that is not intended, {remedy}",
        )
    return found


def _protections(route: ServiceRoute) -> dict[str, str]:
    """Return the options that protect `route`, with their names in a sentence."""
    found = {}
    if route.password:
        found[extension_labels.ROUTE_PASSWORD] = "password"
    if route.settings.allow:
        found[extension_labels.ROUTE_ALLOW] = "list of allowed addresses"
    return found


def _match(table: _Table, host: str, path: str) -> ServiceRoute | None:
    """Return the route that a proxy chooses: an exact host first, and then the longest path."""
    parts = path.split("/")
    paths = ["/".join(parts[:count]) for count in range(len(parts), 0, -1)]
    names = (one + prefix for one in (host, routes.wildcard_for_host(host)) for prefix in paths)
    return next((table[name] for name in names if name in table), None)


def _serves(table: _Table, route: ServiceRoute, task_path: str) -> bool:
    """Whether `route` gets the requests for this path of its tasks, and no longer route does."""
    found = _match(table, route.host, _public_path(route, task_path))
    return found is not None and found.name == route.name


def _task_path(route: ServiceRoute) -> str:
    return "" if route.strips else route.path


def _public_path(route: ServiceRoute, task_path: str) -> str:
    return route.path + task_path if route.strips else task_path


def _entry(group: str, name: str, port: int) -> str:
    return f"{group}={name}:{port}" if group else f"{name}:{port}"
