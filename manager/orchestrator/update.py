"""Replaces the tasks of a service by tasks with its current spec, a few slots at a time.

Replacing all tasks at once would interrupt the service, and a faulty spec would leave nothing that
works. So an update replaces only `parallelism` slots at a time and watches the new tasks. If too
many fail, it can pause or roll back while the other slots still serve. This may take longer than
one leader stays in office.

The progress of an update is stored in the tasks and in `update_status`, so a new leader continues
where the last one stopped.

When a user changes the spec, the API clears `update_status`, so that a new update begins. But the
status stays if `keeps_update_status` returns True for the new spec. For a rollback, the API sets
the state to rollback_started. These are the states:

    None ──► updating ──► completed               rollback_started ──► rollback_completed
                 ├──────► paused                        └────────────► rollback_paused
                 └──────► rollback_started

If more tasks have to be replaced later, completed changes to updating again, and rollback_completed
to rollback_started. Rebalancing always begins with updating.

Only the leader that saw a task end knows how long the task had run. A later leader assumes that the
task began to run as late as `_overdue_at` allows.
"""

import dataclasses
import datetime as dt
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from common.errors import ShoalError
from common.health import health_rules
from common.model.network import ON_EVERY_NODE, Network
from common.model.node import NodeState
from common.model.service import Service, ServiceSpec, UpdateStatus
from common.model.task import Task, TaskState
from common.reason_codes import (
    NO_CAUSE,
    NODE_WAITS,
    START_FAILED,
    STARTING_WITH_DATA,
    UPDATE_HELD,
    Cause,
    Reason,
)
from manager.orchestrator import (
    front_trials,
    group_turns,
    node_waits,
    restart,
    task_watch,
    tight_updates,
)
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    add_task,
    fill_slot,
    has_exited,
    is_on_down_node,
    is_unassigned,
    node_is_down,
    node_is_drained,
    should_run,
    unexpired_deadline,
)
from manager.specs import defaults, update_order
from manager.specs.defaults import UpdateRules
from manager.specs.outdated_tasks import is_task_outdated
from manager.specs.revisions import (
    FAILED_UPDATE,
    current_revision,
    rollback_spec,
    with_new_revision,
)
from manager.store.view import View

# A new task that is not running after this time usually counts as failed (see `_is_overdue`). The
# time is longer if the service has a long stop grace period.
PROGRESS_LIMIT = dt.timedelta(minutes=10)

_RUNNING_STATES = ("updating", "rollback_started")
_PAUSED_STATES = ("paused", "rollback_paused")
_ROLLBACK_STATES = ("rollback_started", "rollback_paused", "rollback_completed")


def is_in_progress(service: Service) -> bool:
    """Whether an update, a rollback or a rebalancing of `service` is in progress."""
    return _state(service) in _RUNNING_STATES


def has_failed_rebalance(service: Service) -> bool:
    """Whether the last update of `service` was a rebalancing that failed."""
    status = service.update_status
    return status is not None and status.reason is Reason.REBALANCING_FAILED


def is_paused(service: Service) -> bool:
    """Whether an update or a rollback of `service` is paused."""
    return _state(service) in _PAUSED_STATES


def is_rolling_back(service: Service) -> bool:
    return _state(service) == "rollback_started"


def _is_unfinished(service: Service) -> bool:
    """Whether an update or a rollback of `service` is in progress or paused.

    Rebalancing does not count as an update.
    """
    status = service.update_status
    rebalancing = status is not None and status.rebalancing
    return _state(service) in (*_RUNNING_STATES, *_PAUSED_STATES) and not rebalancing


def rollback_target(service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec to which `service` goes back if its change to `spec` fails.

    This is usually the current spec. But if an update of the service is paused, waits for another
    service to exist or complete, or continues with `spec`, return the spec from before this update,
    with the number of replicas in `spec`.
    """
    status = service.update_status or UpdateStatus()
    failed = status.state == "paused" or (
        status.state == "updating"
        and status.reason in (Reason.DEPENDENCY_INCOMPLETE, Reason.DEPENDENCY_MISSING)
    )
    if service.previous_spec is None or not (failed or keeps_update_status(service, spec)):
        return service.spec
    return replace(service.previous_spec, mode=spec.mode)


def keeps_update_status(service: Service, spec: ServiceSpec) -> bool:
    """Whether the update of `service` keeps its status if the service's spec becomes `spec`.

    An update in progress continues if `spec` has the same task template and ports. A paused update
    stays paused if only the number of replicas changes.
    """
    if not _is_unfinished(service):
        return False
    old = service.spec
    if not is_in_progress(service):
        return replace(spec, mode=old.mode) == old
    return (spec.task_template, spec.endpoint_spec) == (old.task_template, old.endpoint_spec)


def with_spec_before_pause(service: Service, view: View) -> Service | None:
    """Return `service` with its spec from before the paused update, and its current replicas.

    Return None if no update is paused, or if the old spec cannot be used any more.
    """
    return with_previous_spec(service, view) if _state(service) == "paused" else None


def with_previous_spec(service: Service, view: View) -> Service | None:
    """Return `service` with its previous spec and current replicas, if that spec can be used."""
    if (spec := service.previous_spec) is None:
        return None
    wanted = (attachment.target for attachment in spec.task_template.networks or spec.networks)
    if any(view.get(Network, id) is None for id in wanted if id not in ON_EVERY_NODE):
        return None
    # The old version number may belong to another spec by now. Without a version, the specs
    # themselves are compared.
    return replace(service, spec=replace(spec, mode=service.spec.mode), spec_version=None)


def apply_failure_action(
    context: ServiceContext, task_plan: TaskPlan, check: Callable[[ServiceSpec], None]
) -> Service:
    """Return the service, with its update paused or rolled back if too many tasks failed.

    The update policy can also say that the update continues. A failed rebalancing ends, and the
    remaining tasks stay on their nodes. `check` raises ShoalError if the previous spec cannot run
    any more. In this case, the update is paused instead of rolled back.
    """
    service = context.service
    if not is_in_progress(service):
        return service
    slots = task_plan.slots()
    failures = [task for slot in slots.values() if (task := _failure(context, slot)) is not None]
    rules = _rules(service)
    if not failures:
        return service
    rejected = [task for task in failures if task.front_error]
    reason = _reason((rejected or failures)[-1])
    action = rules.failure_action
    if _state(service) == "updating" and tight_updates.has_stopped_old_task(context, slots):
        action = "rollback"
        reason = f"{reason}; {tight_updates.STOPPED_FIRST}"
    elif not rejected and len(failures) / task_plan.slot_count <= rules.max_failure_ratio:
        return service
    if service.update_status is not None and service.update_status.rebalancing:
        return _end_rebalancing(context, task_plan, reason)
    match action:
        case "continue":
            return service
        case "rollback" if _state(service) == "updating" and (before := service.previous_spec):
            try:
                check(before)
            except ShoalError as error:
                message = f"update paused due to {reason}; it cannot be rolled back: {error}"
                return _with_status(service, "paused", Cause(Reason.TASK_FAILED, message))
            return _roll_back(context, before, reason)
        case _:
            rolling_back = _state(service) == "rollback_started"
            state = "rollback_paused" if rolling_back else "paused"
            what = "rollback" if rolling_back else "update"
            message = f"{what} paused due to {reason}"
            return _with_status(service, state, Cause(Reason.TASK_FAILED, message))


def parallelism(service: Service) -> int:
    """Return how many slots an update replaces at the same time. 0 means all."""
    return _rules(service).parallelism


def pending_slots(context: ServiceContext, slots: Iterable[Slot]) -> Iterator[SlotKey]:
    """Return the keys of the slots that the update still has to replace, the next one first."""
    found = (s for s in slots if _needs_update(context, s) and not _is_set_aside(context, s))
    return (slot.key for slot in sorted(found, key=lambda slot: _runs(context, slot)))


def needs_replacement(context: ServiceContext, tasks: Iterable[Task]) -> bool:
    """Whether the update still has to replace `tasks`, the tasks of one slot."""
    return any(pending_slots(context, TaskPlan(tasks).slots().values()))


def is_updating_slot(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update is replacing the tasks of `slot` now, or has failed there."""
    if _failure(context, slot) is not None:
        return True
    return _is_busy(context, TaskPlan(()), slot, _started(context.service))


def waits_for_nodes(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update waits for `slot`, whose tasks all have a node."""
    has_nodes = not any(map(is_unassigned, slot.active)) and not _is_set_aside(context, slot)
    return has_nodes and _is_busy(context, TaskPlan(()), slot, _started(context.service))


def advance(
    context: ServiceContext, task_plan: TaskPlan, updatable: Callable[[SlotKey], bool]
) -> Service:
    """Plan the next step of the update. Return the service with its new update status."""
    service = context.service
    front_trials.plan_trials(context, task_plan)
    if is_paused(service):
        _take_back_unstarted(context, task_plan)
    held = _close_surplus(context, task_plan)
    if is_paused(service):
        _stop_held_back(context, task_plan)
        return service
    slots = [slot for key, slot in task_plan.slots().items() if updatable(key)]
    slots = _leave_out_lost(context, task_plan, slots)
    waiting = [slot for slot in slots if _needs_update(context, slot)]
    if waiting and not is_in_progress(service):
        service = _start(context, waiting)
        context = dataclasses.replace(context, service=service)
    if not is_in_progress(service):
        return service
    tight_updates.let_one_stop_first(context, task_plan)
    since = _started(service)
    # A node that a new leader has not heard from gets no task yet, but is not done either.
    unheard = [slot for key, slot in task_plan.slots().items() if _is_unheard(context, key)]
    slots += unheard
    busy = [slot for slot in slots if _is_busy(context, task_plan, slot, since)]
    rules = _rules(service)
    taken = len(busy) + task_plan.busy_elsewhere - _count_handed_over(context, busy)
    free = len(waiting) if not rules.parallelism else max(rules.parallelism - taken, 0)
    waits = context.update_waits_for if waiting else NO_CAUSE
    unplaced = tight_updates.placement_wait(context, task_plan, busy)
    if not waits:
        obstacle = _replace_next(context, task_plan, waiting, free)
        waits = held or unplaced or (_lost_node_wait(context, busy) if taken else obstacle)
    explained = _with_wait_reason(service, waits)
    if task_plan.is_partial and explained != service:
        # Only a full pass, which checks all replicas, may change the status message. Otherwise,
        # partial and full passes could overwrite each other's message in an endless loop.
        task_plan.needs_full_pass = True
    else:
        service = explained
    if waiting or busy or task_plan.is_partial or any(_needs_update(context, s) for s in unheard):
        return service
    return _finish(context, task_plan, slots, service)


def _count_handed_over(context: ServiceContext, busy: Iterable[Slot]) -> int:
    """Count the slots on trial that the next batch need not wait for: at most one batch.

    So trials do not slow down a good release. Without a spare node, an old task might have to stop.
    """
    rules = _rules(context.service)
    if rules.delay or context.lacks_node:
        return 0
    return min(sum(slot.active[0].is_standby for slot in busy), rules.parallelism)


def _replace_next(
    context: ServiceContext, task_plan: TaskPlan, waiting: list[Slot], free: int
) -> Cause:
    """Begin to replace `free` of the slots `waiting`. Return why one of them has to wait."""
    held, guard = NO_CAUSE, _stop_guard(context, task_plan)
    for slot in sorted(waiting, key=lambda slot: _runs(context, slot)):
        if free <= 0 and not group_turns.is_urgent(context, task_plan, slot):
            continue
        start_first = is_start_first(context.service)
        obstacle = group_turns.update_obstacle(context, task_plan, slot)
        if not (obstacle or start_first):
            obstacle = guard.obstacle(slot)
        if obstacle:
            held = held or obstacle
            continue
        _replace(context, task_plan, slot, start_first=start_first)
        free -= 1
    return held


def _stop_guard(context: ServiceContext, task_plan: TaskPlan) -> node_waits.StopGuard:
    service = context.service
    is_rolling = 0 < parallelism(service) < defaults.replicas(service.spec)
    # The rollback of a stack is an ordinary update, apart from its cause.
    is_rollback = is_rolling_back(service) or current_revision(service).cause == "rollback"
    return node_waits.StopGuard(context, task_plan, is_rolling=is_rolling, is_rollback=is_rollback)


def _leave_out_lost(context: ServiceContext, task_plan: TaskPlan, slots: list[Slot]) -> list[Slot]:
    """Return `slots` without those that are set aside, unless no other one can try the spec."""
    others = []
    for slot in slots:
        if not _is_set_aside(context, slot):
            others.append(slot)
        elif not context.update_waits_for:
            _renew_held_task(context, task_plan, slot)
    if task_plan.is_partial or any(slot.active for slot in others):
        return others
    return [task_plan.slots()[slot.key] for slot in slots]


def _renew_held_task(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> None:
    """Give up a successor from an earlier update, or it would start when the loss grace ends."""
    for task in slot.active:
        if task.desired_state is TaskState.READY and _dirty(context, task):
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
    rest = task_plan.slots()[slot.key]
    if not rest.active:
        fill_slot(context, task_plan, slot.key, rest)


def _is_set_aside(context: ServiceContext, slot: Slot) -> bool:
    """Whether only a long loss grace keeps a new task of `slot` from starting."""
    if not slot.active:
        return False
    task = slot.active[0]
    if node_waits.is_stranded(context, task) and not _dirty(context, task):
        # If the other nodes can run only one replica, skipping this slot would stop that replica
        # before any task of the new version has run.
        return context.capacity(task.slot) > 1
    if not node_waits.waits_out_loss_grace(context, slot):
        return False
    if restart.follows_lost_task(context, slot, task):
        return True
    return not is_start_first(context.service) and context.capacity(task.slot) > 0


def _lost_node_wait(context: ServiceContext, busy: Iterable[Slot]) -> Cause:
    """Return why the update waits for a node that went down while its task was replaced."""
    for slot in () if is_start_first(context.service) else busy:
        successors = (task for task in slot.active if is_on_down_node(context, task))
        if lost := node_waits.find_lost_task(context, slot) or next(successors, None):
            return node_waits.down_node_cause(context, lost)
    return NO_CAUSE


def _is_unheard(context: ServiceContext, key: SlotKey) -> bool:
    """Whether `key` is the slot of a global service on a node whose state is unknown."""
    node = context.node(key) if isinstance(key, str) else None
    return node is not None and node.status.state is NodeState.UNKNOWN


def _close_surplus(context: ServiceContext, task_plan: TaskPlan) -> Cause:
    """Stop tasks in slots that have more than one task. Return why a stop waits for a node.

    With start-first, the old task is stopped when the new one runs. Otherwise, the old task is
    stopped when a node has prepared the new one, or when no node is found for the new one. If a
    node rejects the new task, the old one continues. If there are several new tasks, only the one
    in the most advanced state is kept.
    """
    stop_first = not is_start_first(context.service)
    gaps = _Gaps(context, task_plan)
    held, guard = NO_CAUSE, _stop_guard(context, task_plan)
    for slot in task_plan.slots().values():
        if len(slot.active) < 2 or not (clean := _clean(context, slot)):
            continue
        if front_trials.is_on_trial(slot):
            continue
        best = max(clean, key=lambda task: (task.status.state, task.created_at, task.id))
        is_tight = best.stops_first and not is_paused(context.service)
        yields = stop_first or is_tight or tight_updates.must_make_room(context, task_plan, best)
        replaces = best.status.state is TaskState.RUNNING or (
            yields and _is_prepared(context, best) and not gaps.is_out_of_turn(slot)
        )
        surplus = [task for task in (slot.active if replaces else clean) if task is not best]
        is_gap = best.status.state is not TaskState.RUNNING
        is_lost = stop_first and is_on_down_node(context, best)
        if is_gap and group_turns.stop_obstacle(context, task_plan, surplus):
            surplus = clean  # the update begins again when the group can spare the member
        elif is_gap and (replaces or is_lost) and (obstacle := guard.obstacle(slot)):
            held = held or obstacle
            # A loss grace may outlast the time that the new task has for its start.
            begins_again = stop_first and obstacle.reason is Reason.NODE_DOWN
            surplus = [task for task in clean if begins_again or task is not best]
        if node_waits.is_stranded(context, best) and context.capacity(best.slot) > 0:
            # Keep the old task, and stop the new one, so that another node gets its replacement.
            surplus = clean
        for task in surplus:
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
        gaps.record(task_plan.slots()[slot.key])
    return held


def _take_back_unstarted(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Give up the new tasks that have not started, in slots where the update has not failed.

    A task may crash just after the update has gone on to the next slot, which keeps its old task.
    """
    for slot in task_plan.slots().values():
        if len(slot.active) < 2 or not _runs(context, slot) or _failure(context, slot) is not None:
            continue
        clean = _clean(context, slot)
        if all(task.status.state < TaskState.STARTING for task in clean):
            for task in clean:
                task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def _stop_held_back(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Stop new tasks that have failed their status check, where the old task still serves.

    Otherwise they would take over unattended, as after a reboot, with nothing to compare them to.
    Nor is a task tried again beside the old one if it has taken the last memory of its node.
    """
    for slot in task_plan.slots().values():
        tried = (task for task in slot.tasks if task.created_at >= _started(context.service))
        is_full = any(tight_updates.is_crowded_out(task, slot.active) for task in tried)
        for task in slot.active:
            is_retry = is_full and task.status.state < TaskState.STARTING
            is_held = is_retry or task.status.reason is Reason.BAD_RESPONSE
            if is_held and _runs(context, slot) and not _dirty(context, task):
                task_plan.set_desired_state(task, TaskState.SHUTDOWN)


class _Gaps:
    """Counts, at most once in a pass, the slots in which the update has stopped the old task."""

    def __init__(self, context: ServiceContext, task_plan: TaskPlan) -> None:
        self._context = context
        self._task_plan = task_plan
        self._count: int | None = None

    def is_out_of_turn(self, slot: Slot) -> bool:
        """Whether stopping the old task of `slot` would take more replicas down than allowed.

        That happens if the update has skipped the slot, and its node comes back.
        """
        context = self._context
        most = parallelism(context.service)
        if context.group or not (most and is_in_progress(context.service) and _runs(context, slot)):
            return False
        if self._count is None:
            self._count = sum(map(self._is_gap, self._task_plan.slots().values()))
        return self._count >= most

    def record(self, slot: Slot) -> None:
        """Count `slot`, which has had several active tasks until now."""
        if self._count is not None:
            self._count += self._is_gap(slot)

    def _is_gap(self, slot: Slot) -> bool:
        is_replaced = len(slot.tasks) > 1 and len(slot.active) == 1
        context = self._context
        return is_replaced and not _runs(context, slot) and waits_for_nodes(context, slot)


def _is_prepared(context: ServiceContext, task: Task) -> bool:
    """Whether `task` can continue only after the old task of its slot has stopped.

    This is the case if a node has prepared `task`. It is also the case if no node was found for
    `task`, because the old task may be using the resources. Only its error shows this, not its age:
    a new leader places nothing while it waits for the nodes.
    """
    if not is_unassigned(task):
        return TaskState.READY <= task.status.state <= TaskState.RUNNING
    if is_paused(context.service):
        return False  # a task that works does not make room for a spec that has failed
    if task.status.state is TaskState.NEW:  # the old task may have the address that it lacks
        return bool(task.status.err) and not task.waits_for
    # Stopping the old task does not make the home of its volumes take the new one, and gives no
    # node a plugin or a right.
    return task.status.reason in (Reason.NO_ROOM, Reason.PREDECESSOR_STOPPING)


def _needs_update(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update still has to replace the tasks of `slot`.

    If a task with the current spec should run in the slot, or has ended there, the update is done
    with this slot. An empty slot is updated only if the restart policy gave up on a task with an
    old spec.
    """
    if _clean(context, slot):
        return False
    active = slot.active
    if not active:
        return restart.has_exhausted_restarts(context, slot) and _dirty(context, slot.latest_task)
    # The old task stays if the new task failed and must not be restarted.
    # Failures in an earlier update to the same spec, or in an earlier move, do not count.
    if context.service.update_status is None:
        return True
    old = active[0]
    since = old.updated_at if old.leaving else _started(context.service)
    return not any(
        has_exited(task) and task.created_at > old.created_at and not _dirty(context, task)
        for task in slot.tasks
        if task.created_at >= since
    )


def _is_busy(context: ServiceContext, task_plan: TaskPlan, slot: Slot, since: dt.datetime) -> bool:
    """Whether the update waits for the new task in `slot`.

    The update waits until the task has run for the service's update delay. If it has to wait,
    another pass is requested: for the end of the delay, or, if the task does not run yet, for the
    time at which the task counts as failed.

    Return False if the new task failed, because `apply_failure_action` handles this. Also return
    False if the task has no node, and the update skips it (see `_is_awaited`).
    """
    clean = _clean(context, slot)
    if not clean or _failure(context, slot) is not None:
        return False
    if front_trials.is_on_trial(slot):
        return True
    task = clean[-1]
    if task.status.state is TaskState.RUNNING:
        done = unexpired_deadline(context.now, task.updated_at, _rules(context.service).delay)
        if task.created_at < since or done is None:
            return False
        task_plan.schedule_wakeup(done)
        return True
    if not _is_awaited(context, slot, task):
        return False
    # A task that waits for another service never counts as failed, so its time may have passed.
    if (overdue_at := _overdue_at(task, since)) > context.now:
        task_plan.schedule_wakeup(overdue_at)
    return True


def _replace(
    context: ServiceContext, task_plan: TaskPlan, slot: Slot, *, start_first: bool
) -> None:
    kept = _serving(slot)
    for task in slot.active:
        if task not in kept:
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
    if kept:
        at_once = start_first and not update_order.awaits_volume_check(context.service)
        add_task(context, task_plan, slot.key, TaskState.RUNNING if at_once else TaskState.READY)
    else:
        fill_slot(context, task_plan, slot.key, task_plan.slots()[slot.key])


def _serving(slot: Slot) -> list[Task]:
    """Return the old tasks of `slot` to keep until the new one runs, or is prepared.

    These are the running tasks. If no task is running, these are the starting tasks. A task without
    a node is not kept, because it would compete with the new task for a node.
    """
    running = [task for task in slot.active if task.status.state is TaskState.RUNNING]
    return running or [task for task in slot.active if not is_unassigned(task)]


def _finish(
    context: ServiceContext, task_plan: TaskPlan, slots: list[Slot], service: Service
) -> Service:
    """Complete the update, or request another pass for when its new tasks have been watched."""
    since = _started(service)
    monitor = _rules(service).monitor
    ends = [
        task_watch.watch_end(service, task, slot.tasks, monitor, context.now)
        for slot in slots
        for task in _clean(context, slot)
        if task.created_at >= since and task.status.state is TaskState.RUNNING
    ]
    if any(ends):
        task_plan.schedule_wakeup(max(filter(None, ends)))
        return service
    rolled_back = _state(service) == "rollback_started"
    return _with_status(
        service,
        "rollback_completed" if rolled_back else "completed",
        Cause(text=_completed(service, rolled_back=rolled_back)),
        completed_at=context.now,
    )


def _completed(service: Service, *, rolled_back: bool) -> str:
    if rolled_back:
        return "rollback completed"
    moved = service.update_status is not None and service.update_status.rebalancing
    return "rebalancing completed" if moved else "update completed"


def _failure(context: ServiceContext, slot: Slot) -> Task | None:
    """Return the newest task of `slot` that belongs to this update and failed, or None."""
    since = _started(context.service)
    for task in reversed(slot.tasks):
        if task.front_error and should_run(task) and not _dirty(context, task):
            return task
        # The update also waits for an earlier task that is still starting, so that can be overdue.
        is_earlier = task.created_at < since and task.status.state >= TaskState.RUNNING
        if is_earlier or _dirty(context, task):
            continue
        if _has_exited_early(context, task, since) and not _is_done(context.service, task):
            return None if tight_updates.gets_second_try(context, slot, task, since) else task
        if _is_overdue(context, slot, task):
            return task
    return None


def _has_exited_early(context: ServiceContext, task: Task, since: dt.datetime) -> bool:
    """Whether `task` has exited within the `monitor` time of an update begun at `since`."""
    if not has_exited(task):
        return False
    ran = context.ran.get(task.id, task.status.timestamp - _overdue_at(task, since))
    return ran <= _rules(context.service).monitor


def _is_done(service: Service, task: Task) -> bool:
    """Whether `task` is a command that is meant to end, such as a migration, and has succeeded.

    Not if a failure would keep or bring back another task: then the service is meant to run.
    """
    rules, spec = _rules(service), service.spec
    return (
        task.status.state is TaskState.COMPLETE
        and defaults.restart_rules(task.spec).condition != "any"
        and spec.mode.replicated is not None
        and defaults.replicas(spec) == 1
        and not rules.start_first
        and rules.failure_action != "rollback"
    )


def _is_overdue(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether `task` should already be running, but is not."""
    return (
        task.desired_state <= TaskState.RUNNING
        and task.status.state < TaskState.RUNNING
        and not task.waits_for
        and not _may_finish_setup(context.service, task)
        and _is_awaited(context, slot, task)
        and _overdue_at(task, _started(context.service)) <= context.now
        and not restart.follows_lost_task(context, slot, task)
        and not _is_set_aside(context, slot)
    )


def _may_finish_setup(service: Service, task: Task) -> bool:
    """Whether the update waits without a limit for `task`, which may be setting up its data.

    Those who wait for the update still get a failure. An application that only has a volume is
    rolled back if its service asks for that; a stateful one would be stopped halfway.
    """
    if task.status.reason not in STARTING_WITH_DATA:
        return False
    goes_back = task.stops_first or _rules(service).failure_action == "rollback"
    return health_rules.is_stateful(task) or not goes_back


def _overdue_at(task: Task, since: dt.datetime) -> dt.datetime:
    """Return when `task` has to run, in an update begun at `since`. A restart delay is added."""
    if task.status.reason in START_FAILED and not has_exited(task):
        return task_watch.failed_start_deadline(task, since)
    return max(task.start_after or task.created_at, since) + _progress_limit(task)


def _progress_limit(task: Task) -> dt.timedelta:
    """Return how long `task` may take until it runs. Before that, the old task may have to stop."""
    return PROGRESS_LIMIT + restart.stop_timeout(task) - restart.STOP_LIMIT


def _is_awaited(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether the update has to see `task` run.

    It skips a replica that would have no node without the update either, as when a node is down,
    provided that other replicas can try the spec. A rollback or a rebalancing tries no new spec, so
    it skips all tasks that had no node before it.
    """
    if task.status.state.has_node:
        return True
    service, since = context.service, _started(context.service)
    is_proven = is_rolling_back(service) or (service.update_status or UpdateStatus()).rebalancing
    if len(slot.tasks) == 1 or (is_proven and task.created_at < since):
        return False
    fits_nowhere = task.status.state is TaskState.PENDING and task.status.err
    is_lost = any(old.node_id and node_is_down(context.node(old.node_id)) for old in slot.active)
    waits_its_turn = task.desired_state is TaskState.READY and not is_lost
    if not fits_nowhere or waits_its_turn or context.is_unplaced:
        return True
    return any(_gives_way(context, old, min(since, task.created_at)) for old in slot.tasks)


def _gives_way(context: ServiceContext, task: Task, since: dt.datetime) -> bool:
    """Whether `task` has a place on a working node, or was stopped there after `since`."""
    if is_unassigned(task) or task.status.reason is Reason.NEVER_PLACED or has_exited(task):
        return False
    if node_is_drained(context.node(task.node_id)):
        return False
    return not task.status.state.has_ended or task.updated_at >= since


def _reason(task: Task) -> str:
    """Return why the update failed. If `task` has ended, the text begins with Docker's words."""
    if task.front_error:
        return f"task {task.id}: {task.front_error}"
    if has_exited(task):
        text = f"failure or early termination of task {task.id}"
    elif task.status.reason in START_FAILED:
        text = f"task {task.id}"
    else:
        minutes = _progress_limit(task) // dt.timedelta(minutes=1)
        text = f"task {task.id}, which did not run within {minutes} minutes"
    detail = task.status.plain_error or ("" if has_exited(task) else task.status.message)
    return f"{text}: {detail}" if detail else text


def _roll_back(context: ServiceContext, before: ServiceSpec, reason: str) -> Service:
    """Return the service with its previous spec. A failed rollback is not rolled back again."""
    spec = rollback_spec(context.service, before)
    return replace(
        with_new_revision(context.service, spec, FAILED_UPDATE, context.now),
        previous_spec=None,
        previous_spec_version=None,
        update_status=UpdateStatus(
            state="rollback_started",
            started_at=context.now,
            message=f"update rolled back due to {reason}",
            reason_code=Reason.TASK_FAILED.value,
        ),
    )


def _start(context: ServiceContext, waiting: Iterable[Slot]) -> Service:
    if all(_only_leaves(context, slot) for slot in waiting):
        status = UpdateStatus(
            state="updating",
            started_at=context.now,
            message="rebalancing: update in progress",
            rebalancing=True,
        )
        return replace(context.service, update_status=status)
    again = _state(context.service) in _ROLLBACK_STATES
    status = UpdateStatus(
        state="rollback_started" if again else "updating",
        started_at=context.now,
        message="rollback in progress" if again else "update in progress",
    )
    return replace(context.service, update_status=status)


def _only_leaves(context: ServiceContext, slot: Slot) -> bool:
    """Whether the tasks of `slot` only have to move to other nodes, and need no other change."""
    return bool(slot.active) and not any(
        _dirty(context, replace(task, leaving=False)) for task in slot.active
    )


def _end_rebalancing(context: ServiceContext, task_plan: TaskPlan, reason: str) -> Service:
    """End the rebalancing of a service. Tasks that have not moved yet stay on their nodes."""
    for task in task_plan.tasks():
        if task.leaving and should_run(task):
            task_plan.put(replace(task, leaving=False))
    return _with_status(
        context.service,
        "completed",
        Cause(Reason.REBALANCING_FAILED, f"rebalancing ended early due to {reason}"),
        completed_at=context.now,
    )


def _with_wait_reason(service: Service, waits: Cause) -> Service:
    """Return `service` with `waits`, the reason why its update has to wait, in the status message.

    If `waits` is empty, an old reason is removed from the message.
    """
    status = service.update_status or UpdateStatus()
    what = "rollback" if _state(service) == "rollback_started" else "update"
    if waits.reason in NODE_WAITS and status.reason is Reason.TASK_FAILED:
        return service  # nothing else stores why the update is being rolled back
    if waits:
        message = f"{what} {waits.text}"
    elif status.reason in (*UPDATE_HELD, Reason.TASK_UNPLACED):
        message = f"{what} in progress"
    else:
        return service
    return _with_status(service, status.state, Cause(waits.reason, message))


def _with_status(
    service: Service, state: str, cause: Cause, *, completed_at: dt.datetime | None = None
) -> Service:
    status = service.update_status or UpdateStatus()
    status = replace(status, message=cause.text, reason_code=cause.reason.value)
    return replace(service, update_status=replace(status, state=state, completed_at=completed_at))


def _rules(service: Service) -> UpdateRules:
    rolling_back = _state(service) in _ROLLBACK_STATES
    spec = defaults.spec_with_order(service)
    return defaults.update_rules(spec.rollback_config if rolling_back else spec.update_config)


def is_start_first(service: Service) -> bool:
    """Whether an update of `service` stops an old task only after the new one runs."""
    return update_order.is_start_first(service, rollback=_state(service) in _ROLLBACK_STATES)


def keeps_old_task_on_failure(service: Service) -> bool:
    """Whether a new task that fails would end the update, and leave the old one running."""
    if _state(service) in _ROLLBACK_STATES or current_revision(service).cause == "rollback":
        return False  # the task that a rollback replaces is not one to return to
    return is_start_first(service) and _rules(service).failure_action != "continue"


def _state(service: Service) -> str:
    return service.update_status.state if service.update_status is not None else ""


def _started(service: Service) -> dt.datetime:
    status = service.update_status
    if status is None or status.started_at is None:
        return service.created_at
    return status.started_at


def _clean(context: ServiceContext, slot: Slot) -> list[Task]:
    return [task for task in slot.active if not _dirty(context, task)]


def _dirty(context: ServiceContext, task: Task) -> bool:
    return is_task_outdated(context.service, task, context.node(task.node_id))


def _runs(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` has a running task on a node that is not down.

    Slots without one are updated first, because this interrupts nothing.
    """
    return any(
        task.status.state is TaskState.RUNNING and not node_is_down(context.node(task.node_id))
        for task in slot.active
    )
