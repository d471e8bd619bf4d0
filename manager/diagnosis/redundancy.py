"""Finds what works now, but would not outlast the loss of one node, although it could."""

from collections.abc import Sequence

from common.model.node import Node, NodeState, Role
from common.model.remedy import Words, command
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.diagnosis.advice import Advice
from manager.diagnosis.survey import Survey
from manager.orchestrator import rebalance
from manager.queries.nodes import name_of
from manager.specs import extensions
from manager.volume_rules import sharing


def too_few_managers(count: int, nodes: Sequence[Node]) -> tuple[str, Advice] | None:
    """Return a warning and its advice if there are two managers, or one among three nodes."""
    ready = (node for node in nodes if node.status.state is not NodeState.DOWN)
    workers = sorted((node for node in ready if node.spec.role is Role.WORKER), key=name_of)
    missing, names = 3 - count, [name_of(node) for node in nodes]
    chosen = [name_of(n) if names.count(name_of(n)) == 1 else n.id for n in workers[:missing]]
    way: Words = "make it three: " + command("node", "promote", *chosen)
    if count == 1 and len(chosen) == missing:
        text, lost = "there is one manager", "it"
    elif count == 2:
        text, lost = "there are two managers", "either one"
        way = way if chosen else "add a third: " + command("node", "add", "--manager", "HOST")
    else:
        return None
    reason = f"if {lost} fails, nothing can be changed, and no task moves to another node"
    return f"{text}, but it takes three to tolerate a failure", Advice((reason,), (way,))


def replicas_on_one_node(
    survey: Survey, service: Service, tasks: Sequence[Task]
) -> tuple[str, Advice] | None:
    """Return a warning and its advice if all replicas share a node, and one could move."""
    view = survey.view
    places = [task.node_id for task in tasks if task.desired_state is TaskState.RUNNING]
    if len(places) < 2 or len(set(places)) > 1 or survey.is_spent or rebalance.is_busy(service):
        return None
    needs_force = not rebalance.is_movable(service)
    if (needs_force and not _may_force(service)) or sharing.stays(view, service):
        return None
    node = view.get(Node, places[0])
    if node is None or not survey.can_spread(rebalance.movable_tasks(view, service)):
        return None
    way = "spread them" + ", if the other nodes have the files that it mounts" * needs_force
    spread = command("service", "rebalance", *["--force"] * needs_force, service.spec.name)
    reason = "if that node fails, the service is down until new tasks have started"
    return f"all its replicas run on {name_of(node)}", Advice((reason,), (f"{way}: " + spread,))


def _may_force(service: Service) -> bool:
    """Whether only read-only mounts keep the service's tasks from moving."""
    wishes, spec = extensions.parse_stored(service.spec), service.spec.task_template.container_spec
    writes = spec is not None and any(not m.read_only and m.type != "tmpfs" for m in spec.mounts)
    return not (writes or wishes.pack or wishes.rebalance is False)
