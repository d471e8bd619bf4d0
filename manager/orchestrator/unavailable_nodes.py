"""Finds the room that a service lacks because nodes are down, drained or paused. Does no I/O."""

from common.model.node import Availability, Node
from common.model.service import Service, ServiceSpec
from common.model.task import Placement, ResourceRequirements, Resources
from manager.orchestrator.reconcile_state import node_is_down, node_is_drained
from manager.specs import constraint, defaults, local_volumes
from manager.specs.outdated_tasks import constraints
from manager.store.view import View
from manager.volume_rules import homes, sharing


def eligible_if_available(view: View, spec: ServiceSpec) -> list[Node]:
    """Return the absent nodes that could otherwise run a task of `spec`."""
    return [
        node
        for node in view.all(Node)
        if node_is_down(node) or node.spec.availability is not Availability.ACTIVE
        if constraint.are_satisfied(constraints(spec.task_template), node)
        and max_tasks_on_node(node, spec)
    ]


def awaited_volume_node(view: View, service: Service) -> Node | None:
    """Return a down or drained node with volumes of `service`, if each replica waits for one."""
    if service.spec.mode.replicated is None or not sharing.is_pinned_to_home(view, service):
        return None
    away = None
    for slot in local_volumes.initial_slots(service):
        nodes = (view.get(Node, one.node_id) for one in homes.locate_all(view, service, slot))
        if (away := next((one for one in nodes if one and node_is_drained(one)), None)) is None:
            break
    return away


def max_tasks_on_node(node: Node, spec: ServiceSpec) -> int:
    """Return how many tasks of `spec` fit on `node` if it has no others."""
    template, has = spec.task_template, node.description.resources
    limits = [(template.placement or Placement()).max_replicas or defaults.replicas(spec) or 1]
    limits += [1 for port in defaults.host_ports(spec) if port.published_port]
    needs = (template.resources or ResourceRequirements()).reservations or Resources()
    amounts = (has.nano_cpus, needs.nano_cpus), (has.memory_bytes, needs.memory_bytes)
    return min(limits + [total // each for total, each in amounts if each])
