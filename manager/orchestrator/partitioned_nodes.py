"""Decides which tasks stay on a node that only the leader cannot reach. Does no I/O.

A job there would run twice. And the node hears of no new addresses, so a database there could not
answer the successors of its clients.
"""

from common.model import proxy_network
from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability, Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, should_run
from manager.specs.local_volumes import has_local_data
from manager.store.view import View
from manager.volume_rules import sharing


def tasks_to_keep(context: ServiceContext, task_plan: TaskPlan, view: View) -> frozenset[str]:
    """Return the ids of the tasks that stay. A `loss_grace` or a drain overrules this."""
    spec = context.service.spec
    if LOSS_GRACE in spec.labels or spec.mode.global_ is not None:
        return frozenset()
    return frozenset(
        task.id
        for task in task_plan.tasks()
        if should_run(task) and _is_in_reach(context.node(task.node_id))
        if spec.mode.is_job or _runs_beside_data(view, task)
    )


def _is_in_reach(node: Node | None) -> bool:
    if node is None or not node.status.reached_by:
        return False
    return node.spec.availability is not Availability.DRAIN


def _runs_beside_data(view: View, task: Task) -> bool:
    """Whether `task` shares a network with another one that a volume binds to its node."""
    if task.status.state is not TaskState.RUNNING or has_local_data(task.spec):
        return False
    networks = {one.network_id for one in task.networks_attachments} - {proxy_network.NETWORK_ID}
    return any(
        sharing.is_pinned_to_home(view, service)
        for other in view.find(Task, node_id=task.node_id)
        if other.status.state is TaskState.RUNNING and has_local_data(other.spec)
        if any(one.network_id in networks for one in other.networks_attachments)
        if (service := view.get(Service, other.service_id)) is not None
    )
