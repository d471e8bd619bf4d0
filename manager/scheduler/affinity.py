"""Stores the rules that keep services near other services, or apart from them.

The rules refer to zones. All nodes with the same value of a label form a zone. A node without the
label is a zone of its own. If a rule has no label, every node is a zone of its own. Only tasks that
should run are counted.

A required rule to stay apart works in both directions: if service A must stay apart from service B,
new tasks of B also avoid the zones with tasks of A.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec

from common.model.node import Node
from common.model.service import Service
from manager.specs import extensions
from manager.specs.constraint import node_label
from manager.specs.extensions import ServiceAffinity

ALONE = "\0"  # prefix of the name of a zone that consists of one node


class AffinityRule(msgspec.Struct, frozen=True):
    """Asks for a zone that has tasks of a service or, with `apart`, for a zone that has none."""

    service_id: str  # id of the service in the rule; "" if this service does not exist
    name: str
    label: str
    apart: bool


class PlacementRules(msgspec.Struct, frozen=True):
    """The placement rules of a service.

    `must` has the required rules, and `should` the preferred rules, the most important first. With
    `pack`, nodes are filled one after the other.
    """

    must: tuple[AffinityRule, ...] = ()
    should: tuple[AffinityRule, ...] = ()
    pack: bool = False


NO_RULES = PlacementRules()


def node_zone(label: str, node: Node) -> str:
    return (node_label(label, node) if label else "") or ALONE + node.id


class _SpecRule(msgspec.Struct, frozen=True):
    """A rule as it is written in the spec of its service.

    `names` has the possible names of the other service, in lower case. The rule applies to the
    first of them that exists.
    """

    names: tuple[str, ...]
    affinity: ServiceAffinity
    apart: bool


class _SpecRules(msgspec.Struct, frozen=True):
    must: tuple[_SpecRule, ...]
    should: tuple[_SpecRule, ...]
    pack: bool


class Affinities:
    """The placement rules of all services. Finds the ids of the services named in the rules."""

    def __init__(self) -> None:
        self._ids: dict[str, str] = {}  # lower-case name -> service id
        self._names: dict[str, str] = {}  # service id -> lower-case name
        self._spec_rules: dict[str, _SpecRules] = {}
        # Service name -> ids of the services that have this name in their rules.
        self._named_by: dict[str, dict[str, None]] = {}

    def has_service(self, service: Service) -> bool:
        return service.id in self._names

    def put_service(self, service: Service) -> None:
        self.remove_service(service.id)
        name = service.spec.name.lower()
        self._names[service.id] = name
        # While a service is being removed, a new service may already have the same name.
        if not service.pending_delete:
            self._ids[name] = service.id
        found = _read(service)
        if found is not None:
            self._spec_rules[service.id] = found
            for other in _named(found):
                self._named_by.setdefault(other, {})[service.id] = None

    def remove_service(self, service_id: str) -> None:
        name = self._names.pop(service_id, None)
        if name is not None and self._ids.get(name) == service_id:
            del self._ids[name]
        found = self._spec_rules.pop(service_id, None)
        for other in _named(found) if found is not None else ():
            self._named_by[other].pop(service_id, None)
            if not self._named_by[other]:
                del self._named_by[other]

    def is_referenced(self, service: Service) -> bool:
        """Whether a placement rule of any service names `service`."""
        return service.spec.name.lower() in self._named_by

    def rules_for(self, service_id: str) -> PlacementRules:
        own = self._spec_rules.get(service_id)
        others = self._named_by.get(self._names.get(service_id, ""), ())
        if own is None and not others:
            return NO_RULES
        must = [self._rule(rule) for rule in own.must] if own is not None else []
        for other in others:
            must += self._returned(other, service_id)
        should = tuple(self._rule(rule) for rule in own.should) if own is not None else ()
        return PlacementRules(tuple(dict.fromkeys(must)), should, own is not None and own.pack)

    def _rule(self, rule: _SpecRule) -> AffinityRule:
        id = next((self._ids[name] for name in rule.names if name in self._ids), "")
        return AffinityRule(id, rule.affinity.name, rule.affinity.label, rule.apart)

    def _returned(self, other: str, service_id: str) -> Iterable[AffinityRule]:
        """Return the rules for `service_id` that follow from the rules of the service `other`.

        If `other` has to stay apart from `service_id`, `service_id` also has to stay apart from
        `other`.
        """
        for rule in self._spec_rules[other].must:
            if rule.apart and other != service_id and self._rule(rule).service_id == service_id:
                yield AffinityRule(other, self._names[other], rule.affinity.label, apart=True)


def _read(service: Service) -> _SpecRules | None:
    found = extensions.parse_stored(service.spec)
    if not any((found.near, found.apart, found.near_preferred, found.apart_preferred, found.pack)):
        return None

    def read(affinities: Iterable[ServiceAffinity], *, apart: bool) -> tuple[_SpecRule, ...]:
        return tuple(
            _SpecRule(
                tuple(extensions.candidate_service_names(service.spec, affinity.name)),
                affinity,
                apart,
            )
            for affinity in affinities
        )

    must = read(found.near, apart=False) + read(found.apart, apart=True)
    should = read(found.near_preferred, apart=False) + read(found.apart_preferred, apart=True)
    return _SpecRules(must, should, found.pack)


def _named(found: _SpecRules) -> dict[str, None]:
    return {name: None for rule in (*found.must, *found.should) for name in rule.names}


class ZoneTaskCounts:
    """Counts the tasks of services in each zone.

    It counts only the services and labels for which `start_tracking` was called.

    `touch` is called with the id of each node where the result of a rule may have changed. After
    `update_node`, the caller has to do this for the node itself.
    """

    def __init__(self, touch: Callable[[str], None]) -> None:
        self._touch = touch
        # Service id -> label -> zone -> number of tasks.
        self._tasks: dict[str, dict[str, dict[str, int]]] = {}
        self._zones: dict[str, dict[str, dict[str, None]]] = {}  # label -> zone -> node ids
        self.arrivals = 0  # how many times a service got its first task in a zone

    def is_tracking(self, service_id: str, label: str) -> bool:
        return label in self._tasks.get(service_id, ())

    def start_tracking(
        self, service_id: str, label: str, nodes: Iterable[tuple[Node, Mapping[str, int]]]
    ) -> None:
        """Start to count the tasks of a service in each zone of `label`.

        `nodes` has all nodes, each with its number of tasks by service id.
        """
        counts: dict[str, int] = {}
        zones = self._zones.setdefault(label, {}) if label else {}
        for node, tasks in nodes:
            zone = node_zone(label, node)
            if label:
                zones.setdefault(zone, {})[node.id] = None
            if number := tasks.get(service_id, 0):
                counts[zone] = counts.get(zone, 0) + number
        self._tasks.setdefault(service_id, {})[label] = counts

    def counts_by_zone(self, service_id: str, label: str) -> Mapping[str, int]:
        """Return zone -> number of tasks of the service. Zones without tasks are left out."""
        return self._tasks[service_id][label]

    def nodes_in_zone(self, label: str, zone: str) -> Iterable[str]:
        return self._zones[label].get(zone, ()) if label else (zone[len(ALONE) :],)

    def forget_service(self, service_id: str) -> None:
        self._tasks.pop(service_id, None)

    def adjust_count(self, service_id: str, node: Node, change: int) -> None:
        for label, counts in self._tasks.get(service_id, {}).items():
            self._count(counts, label, node_zone(label, node), change)

    def adjust_temporarily(self, service_id: str, label: str, node: Node, change: int) -> None:
        """Change the count for one label, which the caller will undo. No task arrives by that."""
        arrivals = self.arrivals
        self._count(self._tasks[service_id][label], label, node_zone(label, node), change)
        self.arrivals = arrivals

    def update_node(self, old: Node | None, new: Node | None, tasks: Mapping[str, int]) -> None:
        """Update the counts after a node was added, was removed, or has new labels.

        `old` is None for a new node, and `new` is None for a removed node. `tasks` maps service ids
        to the number of tasks on the node.
        """
        for service_id in self._tasks.keys() & tasks.keys():
            for node, sign in ((old, -1), (new, 1)):
                if node is not None:
                    self.adjust_count(service_id, node, sign * tasks[service_id])
        for label, zones in self._zones.items():
            if old is not None:
                zone = node_zone(label, old)
                zones[zone].pop(old.id, None)
                if not zones[zone]:
                    del zones[zone]
            if new is not None:
                zones.setdefault(node_zone(label, new), {})[new.id] = None

    def _count(self, counts: dict[str, int], label: str, zone: str, change: int) -> None:
        before = counts.pop(zone, 0)
        if after := before + change:
            counts[zone] = after
        if bool(before) != bool(after):
            self.arrivals += not before
            for node_id in self.nodes_in_zone(label, zone):
                self._touch(node_id)
