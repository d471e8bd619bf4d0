"""Finds the room that a service lacks because nodes are down, drained or paused. Does no I/O."""

import functools
from collections.abc import Callable

from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability, Node
from common.model.service import Service, ServiceSpec
from common.model.task import Placement, ResourceRequirements, Resources, Task, TaskState
from manager.orchestrator.reconcile_state import TaskPlan, node_is_down, node_is_drained
from manager.scheduler.affinity import node_zone
from manager.specs import constraint, defaults, extensions, local_volumes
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


def remaining_capacity(view: View, service: Service) -> Callable[[int], int]:
    """Return a function that says how many replicas fit on the nodes that could take a slot.

    It gives an upper bound, because it ignores other services.
    """

    @functools.cache
    def total() -> int:
        spec = service.spec
        nodes = [
            node
            for node in view.all(Node)
            if not node_is_down(node) and node.spec.availability is Availability.ACTIVE
            if constraint.are_satisfied(constraints(spec.task_template), node)
        ]
        zone_counts = (
            len({node_zone(rule.label, node) for node in nodes})
            for rule in extensions.parse_stored(spec).apart
            if spec.name.lower() in extensions.candidate_service_names(spec, rule.name)
        )
        return min([sum(max_tasks_on_node(node, spec) for node in nodes), *zone_counts])

    def for_slot(slot: int) -> int:
        is_pinned = sharing.is_pinned_to_home(view, service)
        return 0 if is_pinned and _absent_home(view, service, slot) else total()

    return for_slot


def held_by_loss_grace(view: View, service: Service) -> dict[int, Node]:
    """Return the down node of each slot that keeps its task there, or whose successor waits."""
    if LOSS_GRACE not in service.spec.labels:
        return {}
    held = {}
    for slot in TaskPlan(view.find(Task, service_id=service.id)).slots().values():
        # A task with `start_after` waits for its restart delay instead.
        waits = (t.desired_state is TaskState.READY and not t.start_after for t in slot.active)
        for task in slot.tasks if slot.active and all(waits) else slot.active[-1:]:
            node = view.get(Node, task.node_id)
            if node is not None and node_is_down(node) and task.status.state.on_node:
                held[task.slot] = node
    return held


def awaited_volume_node(view: View, service: Service) -> Node | None:
    """Return a down or drained node with volumes of `service`, if each replica waits for one."""
    if service.spec.mode.replicated is None or not sharing.is_pinned_to_home(view, service):
        return None
    away = None
    for slot in local_volumes.initial_slots(service):
        if (away := _absent_home(view, service, slot)) is None:
            break
    return away


def _absent_home(view: View, service: Service, slot: int) -> Node | None:
    nodes = (view.get(Node, one.node_id) for one in homes.locate_all(view, service, slot))
    return next((node for node in nodes if node and node_is_drained(node)), None)


def max_tasks_on_node(node: Node, spec: ServiceSpec) -> int:
    """Return how many tasks of `spec` fit on `node` if it has no others."""
    template, has = spec.task_template, node.description.resources
    limits = [(template.placement or Placement()).max_replicas or defaults.replicas(spec) or 1]
    limits += [1 for port in defaults.host_ports(spec) if port.published_port]
    needs = (template.resources or ResourceRequirements()).reservations or Resources()
    amounts = (has.nano_cpus, needs.nano_cpus), (has.memory_bytes, needs.memory_bytes)
    return min(limits + [total // each for total, each in amounts if each])
