"""Finds services whose volumes tie them to nodes that do not grant their rights. Does no I/O."""

import json
from collections.abc import Collection, Iterator, Sequence

from common.model.node import Node
from common.model.service import ServiceSpec
from manager.diagnosis import machine_advice
from manager.queries.nodes import constraints_allow, hostname_or_id
from manager.specs.local_volumes import HOME
from manager.store.view import View
from manager.volume_rules import colocation, homes, sharing


def blockers(view: View, spec: ServiceSpec, stack: Sequence[ServiceSpec]) -> Iterator[str]:
    """Yield why `spec`, one of the specs in `stack`, cannot run with its volumes."""
    rights = colocation.required_rights(spec)
    if not rights:
        return
    service = colocation.planned_service(view, spec)
    if sharing.service_policy(view, service) != HOME:
        return
    for location in homes.locate_all(view, service, 1):
        home = view.get(Node, location.node_id)
        if home is None:
            continue
        if constraints_allow(view, home.id, spec.task_template) and not _grants(home, rights):
            yield (
                f"its volume {location.volume} is on {hostname_or_id(home)}, whose service_rights "
                f"lack {_missing(home, rights)}; move the volume, or {_remedy(home, rights)}"
            )
        return
    group = colocation.find_group(view, service, stack)
    # If the constraints exclude each other, each service gets a volume of its own.
    allowed = list(filter(group.meets_constraints, view.find(Node)))
    together = group.rights
    if len(group.services) == 1 or not allowed:
        return
    if not any(_grants(node, together) for node in allowed):
        partner = min(other.spec.name for other in group.services[1:])
        yield (
            f"it shares a volume with {partner}, and no node suits all users of their volumes; "
            f"change their constraints, or {_remedy(allowed[0], together)}"
        )


def _grants(node: Node, rights: Collection[str]) -> bool:
    return not _missing(node, rights)


def _missing(node: Node, rights: Collection[str]) -> str:
    return " and ".join(sorted({*rights} - {*node.description.service_rights}))


def _remedy(node: Node, rights: Collection[str]) -> str:
    value = json.dumps(sorted({*rights, *node.description.service_rights}))
    return str(machine_advice.change_setting(hostname_or_id(node), f"service_rights = {value}"))
