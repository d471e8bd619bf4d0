"""Applies Docker's filters to the list of containers."""

import json
import re
from collections.abc import Callable

from common.docker.list_filters import (
    check_filter_names,
    has_label,
    id_matches,
    name_matches,
    parse_bool,
)
from common.errors import Invalid, NotFound
from node.api.server.daemon_interface import Backend
from node.api.server.params import Filters
from worker.engine import inspect
from worker.engine.model.container import Container

_STATES = ("created", "restarting", "running", "removing", "paused", "exited", "dead")
_HEALTH = ("starting", "healthy", "unhealthy", "none")
_PORTS = re.compile(r"^(\d+)(?:-(\d+))?(?:/(tcp|udp|sctp))?\Z")


def filter_containers(
    daemon: Backend, containers: list[Container], wanted: Filters
) -> list[Container]:
    """Return the containers that match the filters. Raises Invalid, NotFound.

    A container must match all values of `label`, `before` and `since`, and at least one value of
    every other filter.
    """
    checks = _checks(daemon)
    check_filter_names(wanted, {*checks, "before", "since"})
    _check_values(wanted)
    found = containers
    for name, values in wanted.items():
        if name in ("before", "since"):
            found = _around(daemon, found, name, values)
        elif values:
            every = all if name == "label" else any
            found = [c for c in found if every(checks[name](c, value) for value in values)]
    return found


def _check_values(wanted: Filters) -> None:
    for name, allowed in (("status", _STATES), ("health", _HEALTH)):
        for value in wanted.get(name, ()):
            if value not in allowed:
                raise Invalid(f"invalid filter '{name}={value}': use one of {', '.join(allowed)}")
    for value in wanted.get("exited", ()):
        if not re.fullmatch(r"-?\d+", value):
            raise Invalid(f"invalid filter 'exited={value}': must be a number")
    for value in wanted.get("is-task", ()):
        parse_bool("is-task", value)
    for name in ("publish", "expose"):
        for value in wanted.get(name, ()):
            if not _PORTS.match(value):
                raise Invalid(f"invalid filter '{name}={value}': write PORT[-PORT][/PROTOCOL]")


def _checks(daemon: Backend) -> dict[str, Callable[[Container, str], bool]]:
    return {
        "id": lambda c, value: id_matches(value, c.id),
        "name": lambda c, value: name_matches(value, c.name) or name_matches(value, f"/{c.name}"),
        "status": lambda c, value: c.state == value,
        "exited": lambda c, value: _exited(c) and c.exit_code == int(value),
        "label": lambda c, value: has_label(c.config.labels or {}, value),
        "ancestor": lambda c, value: _descends(daemon, c, value),
        "network": _in_network,
        "volume": _has_volume,
        "publish": lambda c, value: _has_port(c, value, published=True),
        "expose": lambda c, value: _has_port(c, value, published=False),
        "health": lambda c, value: (inspect.health_status(c) or "none") == value,
        "is-task": lambda c, value: (
            parse_bool("is-task", value) == ("com.docker.swarm.task.id" in (c.config.labels or {}))
        ),
    }


def _exited(container: Container) -> bool:
    return not container.has_process and container.started_at.year > 1


def _descends(daemon: Backend, container: Container, ref: str) -> bool:
    """Whether the container's image is `ref`, or was made from `ref` on this node.

    Pulled and loaded images have no ancestors, as in Docker, even if they share layers with `ref`.
    Built images with a manifest count as pulled, although a push creates a manifest, too.
    """
    try:
        above = daemon.images.get(ref)
        if container.image_id == above.id:
            return True
        own = daemon.images.get(container.image_id)
        record = daemon.images.get_record(own.id)
    except (NotFound, Invalid):
        return False
    made_here = bool(record.parent) or not (record.manifests or record.loaded)
    if not (made_here and above.layers and own.layers[: len(above.layers)] == above.layers):
        return False
    # Siblings that differ only in CMD or ENV have the same layers, but not the same history.
    inherited, steps = (json.loads(one.raw).get("history") or [] for one in (above, own))
    return len(steps) > len(inherited) and all(
        theirs.get("created_by") == ours.get("created_by")
        for theirs, ours in zip(inherited, steps, strict=False)
    )


def _in_network(container: Container, ref: str) -> bool:
    networks = inspect.network_settings(container)["Networks"]
    return ref in networks or any(id_matches(ref, one["NetworkID"]) for one in networks.values())


def _has_volume(container: Container, value: str) -> bool:
    return bool(value) and any(
        value in (point.name, point.source, point.destination)
        for point in container.record.mounts
        if point.type != "tmpfs"
    )


def _has_port(container: Container, text: str, published: bool) -> bool:
    match = _PORTS.match(text)
    assert match is not None, "`_check_values` accepted it"
    wanted = range(int(match[1]), int(match[2] or match[1]) + 1)
    for key, bindings in inspect.ports_json(container).items():
        inner, _, protocol = key.partition("/")
        numbers = [int(b["HostPort"]) for b in bindings or ()] if published else [int(inner)]
        if protocol == (match[3] or "tcp") and any(number in wanted for number in numbers):
            return True
    return False


def _around(
    daemon: Backend, containers: list[Container], name: str, values: list[str]
) -> list[Container]:
    for ref in values:
        limit = daemon.engine.find(ref).record.created_at
        if name == "before":
            containers = [c for c in containers if c.record.created_at < limit]
        else:
            containers = [c for c in containers if c.record.created_at > limit]
    return containers
