"""Reads `depends_on`: the state that other services must reach before a service starts."""

from collections.abc import Mapping

from common.compose.section_reader import Section

CONDITIONS = {
    "service_started": "started",
    "service_healthy": "healthy",
    "service_completed_successfully": "completed",
}
# Service -> other service that it waits for -> state of that other service
Order = dict[str, dict[str, str]]


def start_order(services: Mapping[str, Section]) -> Order:
    """Return the services that each service waits for.

    If a dependency is ignored, add a note that says why. There is no note for a missing service
    with `required: false`.
    """
    idle = {name for name, section in services.items() if _is_idle(section)}
    order = {name: _dependencies(section, services, idle) for name, section in services.items()}
    for name, other in _closing_circles(order):
        del order[name][other]
        why = f"{other}: is not waited for, as {other} waits for {name} itself"
        services[name].add_note("depends_on", why)
    return order


def restarting_dependencies(section: Section, depends_on: Mapping[str, str]) -> list[str]:
    """Return those of a service's dependencies `depends_on` that have `restart: true`."""
    written = section.sections("depends_on")
    return sorted(name for name in depends_on if written[name].get_bool("restart"))


def _dependencies(
    section: Section, services: Mapping[str, Section], idle: set[str]
) -> dict[str, str]:
    found = {}
    for name, each in section.sections("depends_on").items():
        condition = each.get_choice("condition", tuple(CONDITIONS)) or "service_started"
        required = each.get_bool("required")
        each.get_bool("restart")  # checked here, also for a dependency that is ignored
        each.report_unknown_keys()
        if name in idle:
            each.problems.add_verbose_note(each.keys, "is not waited for, as it has no replicas")
        elif name in services:
            found[name] = CONDITIONS[condition]
        elif required is not False:
            why = "is not waited for: the file has no such service, or its profile is not chosen"
            each.problems.add_note(each.keys, why)
    return found


def _is_idle(section: Section) -> bool:
    """Whether a service should have no tasks."""
    deploy = section.get_raw("deploy")
    replicas = deploy.get("replicas") if isinstance(deploy, dict) else None
    return str(section.get_raw("scale") if replicas is None else replicas) == "0"


def _closing_circles(order: Order) -> list[tuple[str, str]]:
    """Return the dependencies to drop, so that services do not wait for one another in a circle."""
    found = []
    done: set[str] = set()
    for start in order:
        path: dict[str, None] = {}  # services on the path from `start` to the current one
        ways = [(start, iter(order[start]))] if start not in done else []
        path |= dict.fromkeys([start] if ways else [])
        while ways:
            name, others = ways[-1]
            other = next(others, None)
            if other is None:
                ways.pop()
                path.pop(name)
                done.add(name)
            elif other in path:
                found.append((name, other))
            elif other not in done:
                path[other] = None
                ways.append((other, iter(order[other])))
    return found
