"""Moves tasks off a node that is drained, or no longer meets their constraints. Does no I/O.

If a task may run twice, the rest of a pass plans as if it were lost, so its slot gets a successor
by the usual rules for restarts and updates. Only the order to stop is held back. Nothing else is
stored: if the node is activated again, the slot has two tasks, and the more advanced one stays.

Other tasks stop when the gate lets them (`stop_gate.py`).
"""

import contextlib
import dataclasses
import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.node import Availability, Node
from common.model.proxy_network import is_proxy
from common.model.service import Service
from common.model.sidecars import owner_key
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import constraint_enforcer, dependencies, group_turns, restart
from manager.orchestrator.global_services import meets_constraints
from manager.orchestrator.presence import serves
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    eviction_time,
    has_running_task,
    has_writable_mount,
    is_on_down_node,
    is_outdated,
    is_unassigned,
    node_is_down,
    should_run,
    slot_key,
)
from manager.orchestrator.stop_gate import Motive, StopGate
from manager.queries import cluster_volumes
from manager.queries.nodes import unmet_constraints
from manager.specs import defaults, local_volumes, update_order
from manager.specs.long_running_services import must_keep_running
from manager.specs.outdated_tasks import constraints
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
    started = list(filter(_has_started, task_plan.tasks()))
    drained = [t for t in started if _is_draining(context, task_plan, context.node(t.node_id))]
    leaving = {task.id: task for task in started if is_misplaced(context, task)}
    spared: frozenset[str] = frozenset()
    if drained and dependencies.runs_to_completion(view, service):
        spared = frozenset(task.id for task in drained)
        # It is spared only while another service waits for its completion.
        task_plan.awaits_other_services |= not service.spec.mode.is_job
    elif drained and context.group is not None:  # a member never runs twice: the others serve
        spared = group_turns.kept_on_drained_nodes(context, task_plan, drained)
    elif not is_proxy(service.spec):
        leaving |= {task.id: task for task in drained}
    if not (leaving or spared):
        yield context
        return
    may_run_twice = bool(leaving) and _may_run_twice(view, service)
    lingering = [t for t in leaving.values() if may_run_twice and _can_move(view, service, t)]
    for task in lingering:
        del leaving[task.id]
    due = [task for task in leaving.values() if not _outlasts_apps(context, task_plan, view, task)]
    is_pinned = service.spec.mode.replicated is None or sharing.is_pinned_to_home(view, service)
    free = _let_through(context, task_plan, due, Motive.REMOVE if is_pinned else Motive.MOVE)
    spared |= leaving.keys() - {task.id for task in free}
    for task in free:
        if is_misplaced(context, task):  # the pass itself stops those on drained nodes
            task_plan.put(constraint_enforcer.evicted(task))
    slots = task_plan.slots()
    serving = frozenset(t.slot for t in lingering if serves(context, Slot(t.slot, (t,))))
    for task in lingering:
        task_plan.put_in_memory(_as_lost(context, slots[task.slot], task))
    context = dataclasses.replace(context, spared=spared)
    yield dataclasses.replace(context, lingering=serving)
    _end_lingering(context, task_plan, view, lingering)


def is_misplaced(context: ServiceContext, task: Task) -> bool:
    """Whether `task` runs on a node that no longer meets the constraints of its service."""
    service = context.service
    if not (constraints(service.spec.task_template) or constraints(task.spec)):
        return False
    node = context.node(task.node_id)
    if node is None or context.group is not None or not constraint_enforcer.may_linger(task):
        return False
    if not task.slot:
        return not meets_constraints(service.spec, node)
    is_checked = constraint_enforcer.is_checked(node)
    return is_checked and not constraint_enforcer.may_stay(node, task, service)


def _let_through(
    context: ServiceContext, task_plan: TaskPlan, tasks: list[Task], motive: Motive
) -> list[Task]:
    """Return those of `tasks` that may stop now."""
    slots, free = task_plan.slots(), []
    gate = StopGate(context, task_plan, motive)
    for task in sorted(tasks, key=lambda task: serves(context, slots[slot_key(task)])):
        slot = slots[slot_key(task)]
        others = Slot(slot.key, tuple(other for other in slot.tasks if other.id != task.id))
        if not has_running_task(context, others):
            if task.status.state is TaskState.RUNNING and gate.obstacle(slot):
                continue
            gate.record_stop(slot)
        free.append(task)
    return free


def _outlasts_apps(context: ServiceContext, task_plan: TaskPlan, view: View, task: Task) -> bool:
    """Whether `task` is global, and its drained node still runs others, whose logs it may ship."""
    if task.slot or is_on_down_node(context, task) or is_misplaced(context, task):
        return False
    has_apps = any(
        other.slot and other.status.state in (TaskState.STARTING, TaskState.RUNNING)
        for other in view.find(Task, node_id=task.node_id)
    )
    task_plan.awaits_other_services |= has_apps
    return has_apps


def _end_lingering(
    context: ServiceContext, task_plan: TaskPlan, view: View, tasks: list[Task]
) -> None:
    """Take back the pretence that `tasks` are lost, and stop those that are no longer needed."""
    unneeded = []
    for task in tasks:
        successors = task_plan.slots()[task.slot].active
        task_plan.put_in_memory(task)
        planned = task_plan.changed.pop(task.id, task)
        if planned.desired_state is TaskState.REMOVE:
            task_plan.put(replace(task, desired_state=planned.desired_state))
        elif not _is_needed(context, task_plan, view, task, successors):
            unneeded.append(task)
    for task in _let_through(context, task_plan, unneeded, Motive.REMOVE):
        stopped = replace(task, desired_state=TaskState.SHUTDOWN)
        task_plan.put(constraint_enforcer.evicted(task) if is_misplaced(context, task) else stopped)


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


def _can_move(view: View, service: Service, task: Task) -> bool:
    """Whether `task` runs, and holds no volume that a task on another node would need."""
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
