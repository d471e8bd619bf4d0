"""Keeps one task of a global service on each node that is active and meets the constraints."""

from collections.abc import Iterable

from common.model.node import Node
from common.model.proxy_network import is_proxy
from common.model.service import ServiceSpec
from common.model.task import TaskState
from manager.orchestrator import restart
from manager.orchestrator.new_tasks import context_for_slot, fill_slot
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    SlotKey,
    TaskPlan,
    has_completed,
    has_exited,
    is_outdated,
    must_evict,
    should_run,
)
from manager.scheduler.nodeset import can_run_proxy, is_ready
from manager.specs import constraint
from manager.specs.outdated_tasks import constraints
from manager.store.store import View


class GlobalMode:
    """Plans the tasks of global services for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        stop_ineligible_tasks(context, task_plan)
        restart.reconcile_restarts(context, task_plan, lambda key: self.can_fill_slot(context, key))
        plan_missing_tasks(context, task_plan, view.find(Node))

    def can_fill_slot(self, context: ServiceContext, key: SlotKey) -> bool:
        return can_fill_slot(context, key)


def can_fill_slot(context: ServiceContext, key: SlotKey) -> bool:
    """Whether the node with the id `key` may get a new task of the service now."""
    node = context.node(str(key))
    return node is not None and accepts_new_task(context.service.spec, node)


def meets_constraints(spec: ServiceSpec, node: Node) -> bool:
    """Whether `node` meets the placement constraints of `spec`."""
    return constraint.are_satisfied(constraints(spec.task_template), node)


def accepts_new_task(spec: ServiceSpec, node: Node) -> bool:
    """Whether `node` should get a task of `spec` if it has none."""
    is_open = can_run_proxy(node) if is_proxy(spec) else is_ready(node)
    return is_open and meets_constraints(spec, node)


def stop_ineligible_tasks(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan to stop tasks whose node is down, drained, removed or no longer meets the constraints.

    If a node is only down, its tasks are stopped after the time `loss_grace` of the service. Tasks
    of a removed node are deleted. All other stopped tasks stay as the history of their node.
    """
    for task in task_plan.tasks():
        node = context.node(task.node_id)
        if node is None:
            task_plan.set_desired_state(task, TaskState.REMOVE)
        elif has_completed(task) or not should_run(task) or task.id in context.spared:
            continue
        elif must_evict(context, task_plan, node) or not meets_constraints(
            context.service.spec, node
        ):
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def plan_missing_tasks(context: ServiceContext, task_plan: TaskPlan, nodes: Iterable[Node]) -> None:
    """Plan a task for each of `nodes` that should have a task of the service, but has none.

    Nodes on which the restart policy gave up are left out.
    """
    slots = task_plan.slots()
    for node in nodes:
        slot = slots.get(node.id)
        if slot is not None and (slot.active or restart.has_exhausted_restarts(context, slot)):
            continue
        if accepts_new_task(context.service.spec, node):
            # The spec of an update is not tried again on a node where it has failed.
            tasks = slot.tasks if slot is not None else ()
            failed = any(has_exited(task) and not is_outdated(context, task) for task in tasks)
            chosen = context_for_slot(context, slot, None) if failed else context
            fill_slot(chosen, task_plan, node.id, slot)
