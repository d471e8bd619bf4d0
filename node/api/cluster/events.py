"""Turns changes of the cluster's objects into Docker events of this node."""

import contextlib
import logging
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from common.docker.list_filters import check_filter_names
from common.errors import NoLeader
from common.model.base import Object
from common.model.network import OVERLAY, Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import Service
from node.api.cluster.leader_routing import sync_with_leader
from node.api.server.params import Filters
from node.api.server.streaming import aclosing_generator
from worker.engine.events import EventBus

if TYPE_CHECKING:
    from manager.manager import Manager
    from manager.store.store import Event
    from manager.store.watch import Kinds

log = logging.getLogger(__name__)

_LEADER_S = 60.0  # wait this long for a leader before the next try to reach one
_NAMED: dict[str, type[Object]] = {
    kind.__name__.lower(): kind for kind in (Service, Node, Network, Secret, Config)
}
_KINDS: "Kinds" = frozenset(_NAMED.values())

_FILTERS = {
    "config", "container", "daemon", "event", "image", "label", "network", "node", "plugin",
    "scope", "secret", "service", "type", "volume",
}  # fmt: skip


def to_docker_event(event: "Event") -> tuple[str, str, dict[str, Any]] | None:
    """Return kind, action and actor of a change, or None if Docker has no event for it."""
    kind, name = _kind(event.object)
    action = _action(event)
    if not kind or not action:
        return None
    attributes = {"name": name} | _changes(event)
    if isinstance(event.object, Network) and event.action == "create":
        attributes["type"] = event.object.spec.driver or OVERLAY
    return kind, action, {"ID": event.object.id, "Attributes": attributes}


def _action(event: "Event") -> str:
    """Return the action of Docker's event for `event`, or "" if Docker has none.

    A service or network is reported as removed as soon as the user removes it, although it stays in
    the store until its tasks have ended.
    """
    old, new = event.old, event.object
    if isinstance(old, Node) and isinstance(new, Node) and old.volumes != new.volumes:
        return "" if old.status == new.status else event.action  # volumes have their own events
    if isinstance(old, Node) and isinstance(new, Node) and old.checks != new.checks:
        return "" if (old.status, old.spec) == (new.status, new.spec) else event.action
    if isinstance(old, Service) and isinstance(new, Service) and _is_only_proof(old, new):
        return ""
    if not getattr(event.object, "pending_delete", False):
        return event.action
    is_news = event.action == "update" and not getattr(event.old, "pending_delete", False)
    return "remove" if is_news else ""


def _is_only_proof(old: Service, new: Service) -> bool:
    """Whether only a revision was marked, which Docker's clients cannot see."""
    if old.revision == new.revision and old.revisions == new.revisions:
        return False
    return (old.spec, old.update_status) == (new.spec, new.update_status)


def _kind(value: object) -> tuple[str, str]:
    match value:
        case Service(spec=spec):
            return "service", spec.name
        case Node(description=description):
            return "node", description.hostname
        case Network(spec=network):
            return "network", network.name
        case Secret(spec=secret):
            return "secret", secret.name
        case Config(spec=config):
            return "config", config.name
        case _:
            return "", ""


def _changes(event: "Event") -> dict[str, str]:
    """Return the old and new values of the changed fields that Docker's events contain."""
    old, new = event.old, event.object
    changes: dict[str, tuple[str, str]] = {}
    if isinstance(old, Node) and isinstance(new, Node):
        changes["state"] = (old.status.state.value, new.status.state.value)
        changes["availability"] = (old.spec.availability.value, new.spec.availability.value)
        changes["role"] = (old.spec.role.value, new.spec.role.value)
    elif isinstance(old, Service) and isinstance(new, Service):
        changes["updatestate"] = (_update_state(old), _update_state(new))
        changes["replicas"] = (_replicas(old), _replicas(new))
        changes["image"] = (_image(old), _image(new))
    return {
        f"{name}.{when}": value
        for name, (before, after) in changes.items()
        if before != after
        for when, value in (("old", before), ("new", after))
        if value
    }


def _update_state(service: Service) -> str:
    return service.update_status.state if service.update_status else ""


def _replicas(service: Service) -> str:
    replicated = service.spec.mode.replicated
    return "" if replicated is None else str(replicated.replicas)


def _image(service: Service) -> str:
    container = service.spec.task_template.container_spec
    return "" if container is None else container.image


def check_event_filters(filters: Filters) -> Filters:
    """Return `filters`. Raises Invalid if one of them has an unknown name."""
    check_filter_names(filters, _FILTERS)
    return filters


async def visible_events(
    manager: "Manager", events: AsyncIterator[dict[str, Any]]
) -> AsyncIterator[dict[str, Any]]:
    """Yield the events about objects of the cluster that the current caller can see."""
    view = manager.store.view()
    seen = {object.id for kind in _NAMED.values() for object in view.all(kind)}
    async with contextlib.aclosing(aclosing_generator(events)) as source:
        async for event in source:
            kind, id = _NAMED.get(event["Type"]), event["Actor"]["ID"]
            if kind is None or event["scope"] != "swarm":
                continue
            if manager.store.view().get(kind, id) is not None:
                seen.add(id)
                yield event
            elif id in seen and event["Action"] == "remove":
                seen.remove(id)
                yield event


async def relay_cluster_events(manager: "Manager", bus: EventBus) -> None:
    """Publish the events of the cluster to `bus`, until cancelled."""
    # When a manager starts, it reads old changes from the Raft log. Do not report these as events.
    while not await sync_with_leader(manager):
        with contextlib.suppress(NoLeader):
            await manager.wait_leader(_LEADER_S)
    while True:
        async with contextlib.aclosing(manager.store.events(_KINDS)) as changes:
            async for change in changes:
                if (event := to_docker_event(change)) is not None:
                    bus.publish_with_scope(*event, "swarm")
        log.info("docker events lacks some changes of the cluster, because there were too many")
