"""Lets the tasks of a drained node work until others have taken over.

The rest of a pass plans as if such a task were lost, so its slot gets a successor by the usual
rules for restarts and updates. Only the order to stop is held back. Nothing else is stored: if the
node is activated again, the slot has two tasks, and the more advanced one stays.
"""

import contextlib
import dataclasses
import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.node import Availability, Node
from common.model.service import Service
from common.model.sidecars import owner_key
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import dependencies, group_turns, node_waits, restart
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    eviction_time,
    has_writable_mount,
    is_on_down_node,
    is_outdated,
    is_unassigned,
    node_is_down,
    node_is_drained,
    should_run,
)
from manager.queries import cluster_volumes
from manager.queries.nodes import unmet_constraints
from manager.specs import defaults, local_volumes, update_order
from manager.specs.long_running_services import must_keep_running
from manager.store.view import View
from manager.volume_rules import sharing

# The orchestrator is not woken when the scheduler finds no node for a task.
_RECHECK = dt.timedelta(seconds=1)


@contextlib.contextmanager
def defer_task_stops(
    context: ServiceContext, task_plan: TaskPlan, view: View
) -> Iterator[ServiceContext]:
    """Yield the context for a pass. After it, stop the tasks whose successors have taken over."""
    service = context.service
    tasks = [
        task
        for task in task_plan.tasks()
        if _has_started(task) and _is_draining(context, task_plan, context.node(task.node_id))
    ]
    if not tasks:
        yield context
        return
    if dependencies.runs_to_completion(view, service):
        yield dataclasses.replace(context, spared=frozenset(task.id for task in tasks))
        return
    if context.group is not None:  # a member never runs twice: the others serve meanwhile
        kept = group_turns.kept_on_drained_nodes(context, task_plan, tasks)
        yield dataclasses.replace(context, spared=kept)
        return
    serving = [task for task in tasks if _may_keep_serving(view, service, task)]
    if not _may_run_twice(view, service):
        kept = _last_replica(context, task_plan, view, serving)
        if not serving:
            kept = _writer_that_waits(context, task_plan, view, tasks[-1])
        yield dataclasses.replace(context, spared=kept)
        return
    for task in serving:
        task_plan.put_in_memory(_as_lost(context, task_plan.slots()[task.slot], task))
    yield context
    for task in serving:
        successors = task_plan.slots()[task.slot].active
        task_plan.put_in_memory(task)
        if task_plan.changed.pop(task.id, task).desired_state is TaskState.REMOVE:
            task_plan.set_desired_state(task, TaskState.REMOVE)
        elif not _is_needed(context, task_plan, view, task, successors):
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def _as_lost(context: ServiceContext, slot: Slot, task: Task) -> Task:
    """Return `task` as if it had been lost with its node."""
    lost = replace(task, status=replace(task.status, state=TaskState.ORPHANED))
    # During an update, an active lost task brings back its spec. That must happen only once.
    later = (one for one in slot.tasks if one.created_at > task.created_at)
    if context.before and any(is_outdated(context, one) for one in later):
        return replace(lost, desired_state=TaskState.SHUTDOWN, updated_at=context.now)
    return lost


def _has_started(task: Task) -> bool:
    return task.status.state in (TaskState.RUNNING, TaskState.STARTING) and should_run(task)


def _is_draining(context: ServiceContext, task_plan: TaskPlan, node: Node | None) -> bool:
    """Whether `node` is drained, and works or has been silent only for a moment."""
    if node is None or node.spec.availability is not Availability.DRAIN:
        return False
    until, eviction = node.status.awaited_until, eviction_time(context, node)
    if until and eviction and context.now < until:
        task_plan.schedule_wakeup(min(until, eviction))
        return True
    return not node_is_down(node)


def _may_keep_serving(view: View, service: Service, task: Task) -> bool:
    """Whether `task` serves, and holds no volume that a task on another node would need."""
    return (
        service.spec.mode.replicated is not None
        and task.status.state is TaskState.RUNNING
        and not cluster_volumes.cluster_mounts(task.spec)
        and (
            local_volumes.has_only_image_volumes(service)
            or not sharing.pinned_volumes(view, service, task.slot, task.spec)
        )
    )


def _may_run_twice(view: View, service: Service) -> bool:
    """Whether a slot of `service` may have two running tasks for a moment."""
    spec, config = service.spec, service.spec.update_config
    if config is not None and config.order:
        return update_order.is_start_first(service) and (
            local_volumes.has_only_image_volumes(service)
            or not sharing.shared_during_update(view, service)
        )
    if has_writable_mount(spec.task_template):
        return False
    return defaults.service_restart_rules(spec).condition != "none" or must_keep_running(service)


def _last_replica(
    context: ServiceContext, task_plan: TaskPlan, view: View, serving: list[Task]
) -> frozenset[str]:
    """Return the id of the replica that stays for another replica or a node, if one has to."""
    if not serving:
        return frozenset()
    last, is_needed = serving[-1], False
    for task in view.find(Task, service_id=last.service_id):
        if task.slot == last.slot or not should_run(task):
            continue
        if task.status.state.has_node and node_is_drained(context.node(task.node_id)):
            is_needed = True  # this pass replaces it
        elif node_waits.is_restarting(task) and not is_on_down_node(context, task):
            is_needed = True
        elif task.status.state is TaskState.RUNNING and task.node_id not in context.silent_nodes():
            return frozenset()
        else:
            is_released = bool(task.waits_for) and not context.waits_for
            is_needed = is_needed or is_released or can_start(view, context.service, task)
    if not (is_needed or node_waits.holds_up_drain(context, task_plan, last)):
        return frozenset()
    task_plan.schedule_wakeup(context.now + _RECHECK)
    return frozenset({last.id})


def _writer_that_waits(
    context: ServiceContext, task_plan: TaskPlan, view: View, task: Task
) -> frozenset[str]:
    """Return the id of a task with volumes, if a silent node would delay its successor."""
    service = context.service
    if service.spec.mode.replicated is None or task.status.state is not TaskState.RUNNING:
        return frozenset()
    can_move = not sharing.is_pinned_to_home(view, service)
    waits = can_move and node_waits.holds_up_drain(context, task_plan, task)
    return frozenset({task.id} if waits else ())


def _is_needed(
    context: ServiceContext, task_plan: TaskPlan, view: View, task: Task, successors: list[Task]
) -> bool:
    """Whether `task` has to go on. It outlasts successors that fail, but not a lack of nodes."""
    if not successors:
        others = tuple(one for one in task_plan.slots()[task.slot].tasks if one.id != task.id)
        return bool(others) and restart.has_exhausted_restarts(context, Slot(task.slot, others))
    if any(one.status.state is TaskState.RUNNING for one in successors):
        return False
    if any(map(is_unassigned, successors)):
        task_plan.schedule_wakeup(context.now + _RECHECK)
    return any(can_start(view, context.service, one) for one in successors)


def can_start(view: View, service: Service, task: Task) -> bool:
    """Whether `task` is on its way, or waits for services that are."""
    awaits_owner = owner_key(task.spec) and task.status.reason is Reason.DEPENDENCY
    if not (task.waits_for or awaits_owner):
        lacks_node = is_unassigned(task) and task.status.err
        return not lacks_node or _awaits_unheard_node(view, task)
    awaited = [
        (needed, list(filter(should_run, view.find(Task, service_id=needed.id))))
        for needed in dependencies.blocking_services(view, service)
    ]
    # The list includes what these services wait for themselves.
    return bool(awaited) and all(
        any(other.waits_for or can_start(view, needed, other) for other in tasks)
        for needed, tasks in awaited
    )


def _awaits_unheard_node(view: View, task: Task) -> bool:
    """Whether a node that may take `task` has yet to connect to a new leader, or to go down."""
    return any(
        node.status.addr  # one that has never connected may stay unknown for good
        and node.spec.availability is Availability.ACTIVE
        and not unmet_constraints(node, task.spec)
        for node in view.find(Node, is_unknown=True)
    )
