"""Replaces the tasks of a service by tasks with its current spec, a few slots at a time.

Replacing all tasks at once would interrupt the service, and a faulty spec would leave nothing that
works. So an update replaces only `parallelism` slots at a time and watches the new tasks. If too
many fail, it can pause or roll back while the other slots still serve. This may take longer than
one leader stays in office.
"""

import dataclasses
import datetime as dt
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from common.model.extension_labels import ROUTE
from common.model.node import NodeState
from common.model.service import Service, UpdateStatus
from common.model.task import Task, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.orchestrator import (
    front_trials,
    group_turns,
    node_waits,
    restart,
    task_watch,
    tight_updates,
)
from manager.orchestrator.new_tasks import add_task, fill_slot
from manager.orchestrator.presence import awaited_task, serves
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_exited,
    has_running_task,
    is_on_down_node,
    is_outdated,
    is_unassigned,
    should_run,
)
from manager.orchestrator.stop_gate import Motive, StopGate
from manager.orchestrator.update import (
    ROLLBACK_STATES,
    is_in_progress,
    is_paused,
    is_rebalancing,
    is_rollback,
    is_start_first,
    keeps_old_task_on_failure,
    parallelism,
    rules_of,
    started_at,
    state_of,
    with_status,
    with_wait_reason,
)
from manager.orchestrator.update_slots import (
    failed_task,
    in_update_order,
    is_busy,
    is_set_aside,
    needs_update,
    updated_tasks,
    waits_for_nodes,
)
from manager.specs import defaults, update_order
from manager.specs.revisions import is_proven, last_proven

_NEXT_PASS = dt.timedelta(milliseconds=10)
_RECHECK = dt.timedelta(seconds=1)


def begin(
    context: ServiceContext, task_plan: TaskPlan, updatable: Callable[[SlotKey], bool]
) -> Service:
    """Begin the update after a change of the spec, before any task is replaced for another reason.

    Otherwise, a task that ends just now would get the new spec, and nothing would watch it fail.
    """
    service = context.service
    if service.update_status is not None or not defaults.replicas(service.spec):
        return service
    waiting = [
        slot
        for key, slot in task_plan.slots().items()
        if any(_is_worth_an_update(service, task) for task in slot.active)
        if needs_update(context, slot) and updatable(key)
    ]
    return _start(context, waiting) if waiting else service


def _is_worth_an_update(service: Service, task: Task) -> bool:
    """Whether `task` is not lost for good, nor held back before any spec has worked.

    In a restored cluster, all tasks are lost, and their successors may fail until a database runs.
    An update would take that for a broken release.
    """
    if task.waits_for:
        return last_proven(service) is not None
    return task.status.state is not TaskState.ORPHANED


def advance(
    context: ServiceContext, task_plan: TaskPlan, updatable: Callable[[SlotKey], bool]
) -> Service:
    """Plan the next step of the update. Return the service with its new update status."""
    service = context.service
    front_trials.plan_trials(context, task_plan)
    if is_paused(service):
        _give_up_attempts(context, task_plan)
    held = _close_surplus(context, task_plan)
    if is_paused(service):
        return service
    slots = [slot for key, slot in task_plan.slots().items() if updatable(key)]
    slots = _leave_out_lost(context, task_plan, slots)
    waiting = [slot for slot in slots if needs_update(context, slot)]
    if waiting and not is_in_progress(service):
        service = _start(context, waiting)
        context = dataclasses.replace(context, service=service)
    if not is_in_progress(service):
        return service
    tight_updates.let_one_stop_first(context, task_plan)
    since = started_at(service)
    # A node that a new leader has not heard from gets no task yet, but is not done either.
    unheard = [slot for key, slot in task_plan.slots().items() if _is_unheard(context, key)]
    slots += unheard
    busy = [slot for slot in slots if is_busy(context, task_plan, slot, since)]
    rules = rules_of(service)
    taken = len(busy) + task_plan.busy_elsewhere - _count_handed_over(context, busy)
    free = len(waiting) if not rules.parallelism else max(rules.parallelism - taken, 0)
    waits = context.update_waits_for if waiting else NO_CAUSE
    is_untried = not (waiting or busy or task_plan.is_partial or _has_run(context, task_plan))
    unplaced = tight_updates.placement_wait(context, task_plan, slots if is_untried else busy)
    if not waits:
        obstacle = _replace_next(context, task_plan, waiting, busy, free)
        waits = held or unplaced or (_lost_node_wait(context, busy) if taken else obstacle)
    explained = with_wait_reason(service, waits)
    if task_plan.is_partial and explained != service:
        # Only a full pass, which checks all replicas, may change the status message. Otherwise,
        # partial and full passes could overwrite each other's message in an endless loop.
        task_plan.needs_full_pass = True
    else:
        service = explained
    if waiting or busy or task_plan.is_partial or any(needs_update(context, s) for s in unheard):
        return service
    if not is_untried:
        return finish(context, task_plan, slots, service)
    has_work = context.lacks_node or any(slot.active for slot in slots)
    if has_work and defaults.replicas(service.spec):
        return service
    return replace(service, update_status=None)  # it is switched off, so nothing is known


def _has_run(context: ServiceContext, task_plan: TaskPlan) -> bool:
    """Whether a task has run with the spec of the update, or has failed as the policy allows."""
    service = context.service
    if is_proven(service) or is_rollback(service) or is_rebalancing(service):
        return True
    since = started_at(service)
    for task in task_plan.tasks():
        runs = task.status.state is TaskState.RUNNING and should_run(task)
        # Only tasks of this update count, or a crash of an earlier attempt would complete it.
        has_ended = has_exited(task) and task.created_at >= since
        if (runs or has_ended) and not is_outdated(context, task):
            return True
    return any(failed_task(context, slot) for slot in task_plan.slots().values())


def _count_handed_over(context: ServiceContext, busy: Iterable[Slot]) -> int:
    """Count the slots on trial that the next batch need not wait for: at most one batch.

    So trials do not slow down a good release. Without a spare node, an old task might have to stop.
    """
    rules = rules_of(context.service)
    if rules.delay or context.lacks_node:
        return 0
    return min(sum(slot.active[0].is_standby for slot in busy), rules.parallelism)


def _replace_next(
    context: ServiceContext, task_plan: TaskPlan, waiting: list[Slot], busy: list[Slot], free: int
) -> Cause:
    """Begin to replace `free` of the slots `waiting`. Return why one of them has to wait."""
    held, gate = NO_CAUSE, StopGate(context, task_plan, Motive.UPDATE)
    start_first = is_start_first(context.service)
    for slot in busy:
        if len(slot.active) > 1 and serves(context, slot):
            gate.record_stop(slot)  # as soon as its new task is prepared
    with_way_back = context
    if context.before is not None:
        context = dataclasses.replace(context, before=None)  # these steps use the new spec
    for slot in in_update_order(context, waiting):
        if free <= 0 and not group_turns.is_urgent(context, task_plan, slot):
            continue
        if _is_going_back(context, slot) and slot.active[0].created_at == context.now:
            task_plan.schedule_wakeup(context.now + _NEXT_PASS)  # its successor has to be younger
            free -= 1
            continue
        if start_first and _awaits_comparison(with_way_back, slot):
            task_plan.schedule_wakeup(context.now + _RECHECK)
            replica = f"{context.service.spec.name}.{slot.key}"
            text = f"waits until replica {replica} runs again, to compare the new task with it"
            held = held or Cause(Reason.NODE_DOWN, text)
            free -= 1
            continue
        obstacle = group_turns.update_obstacle(context, task_plan, slot)
        if not (obstacle or start_first):
            obstacle = gate.obstacle(slot)
        if obstacle:
            held = held or obstacle
            continue
        _replace(context, task_plan, slot, _old_tasks_to_keep(with_way_back, slot))
        task_plan.schedule_wakeup(context.now + restart.PROGRESS_LIMIT)  # a hang causes no event
        if serves(context, slot):
            gate.record_stop(slot)
        free -= 1
    return held


def _leave_out_lost(context: ServiceContext, task_plan: TaskPlan, slots: list[Slot]) -> list[Slot]:
    """Return `slots` without those that are set aside, unless no other one can try the spec."""
    others = []
    for slot in slots:
        if not is_set_aside(context, slot):
            others.append(slot)
        elif not context.update_waits_for:
            _renew_held_task(context, task_plan, slot)
    if task_plan.is_partial or any(slot.active for slot in others):
        return others
    return [task_plan.slots()[slot.key] for slot in slots]


def _renew_held_task(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> None:
    """Give up a successor from an earlier update, or it would start when the loss grace ends."""
    if all(t.desired_state is TaskState.READY and is_outdated(context, t) for t in slot.active):
        _replace(dataclasses.replace(context, before=None), task_plan, slot, kept=[])


def _lost_node_wait(context: ServiceContext, busy: Iterable[Slot]) -> Cause:
    """Return why the update waits for a node that went down while its task was replaced."""
    if is_start_first(context.service):
        return NO_CAUSE
    for slot in busy:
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
    held, gate = NO_CAUSE, StopGate(context, task_plan, Motive.UPDATE)
    for slot in task_plan.slots().values():
        if len(slot.active) < 2 or not (clean := updated_tasks(context, slot)):
            continue
        if front_trials.is_on_trial(slot):
            continue
        best = max(clean, key=lambda task: (task.status.state, task.created_at, task.id))
        is_tight = best.stops_first and not is_paused(context.service)
        lacks_node = tight_updates.lacks_spare_node(context, best)
        makes_room = lacks_node and gate.has_other_replica(slot)
        if lacks_node and not makes_room and task_plan.slot_count > 1:
            # No event says that a silent node is back, or that a crash loop is over.
            task_plan.schedule_wakeup(context.now + _RECHECK)
        is_given_up = is_unassigned(best) and _has_only_attempts(context, slot, clean)
        yields = stop_first or is_tight or makes_room or is_given_up
        replaces = best.status.state is TaskState.RUNNING or (
            yields and _is_prepared(context, best) and not gaps.is_out_of_turn(slot)
        )
        surplus = [task for task in (slot.active if replaces else clean) if task is not best]
        if context.before is None:  # an old task without a node would only compete for one
            surplus += [t for t in slot.active if is_unassigned(t) and t not in (best, *surplus)]
        is_gap = best.status.state is not TaskState.RUNNING
        is_lost = stop_first and is_on_down_node(context, best)
        if is_gap and group_turns.stop_obstacle(context, task_plan, surplus):
            surplus = clean  # the update begins again when the group can spare the member
        elif is_gap and (replaces or is_lost) and (obstacle := gate.obstacle(slot)):
            held = held or obstacle
            # A loss grace may outlast the time that the new task has for its start.
            begins_again = stop_first and obstacle.reason is Reason.NODE_DOWN
            surplus = [task for task in clean if begins_again or task is not best]
        if node_waits.is_stranded(context, best) and context.capacity(best.slot) > 0:
            # Keep the old task, and stop the new one, so that another node gets its replacement.
            surplus = clean
        for task in surplus:
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
        left = task_plan.slots()[slot.key]
        if is_given_up and replaces and not stop_first and left.active == [best]:
            # The old task might have come up, so a failure of the new one has to go back.
            task_plan.put(replace(best, stops_first=True))
        gaps.record(left)
    return held


def _has_only_attempts(context: ServiceContext, slot: Slot, clean: list[Task]) -> bool:
    """Whether no old task of `slot` has come up, or has the spec that a rollback would bring back.

    Then start-first protects nothing, and a task that hangs would keep its room for good.
    """
    before = context.before
    return all(
        task.status.state < TaskState.RUNNING
        and not task.leaving
        and (before is None or is_outdated(before, task))
        for task in slot.active
        if task not in clean
    )


def _give_up_attempts(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Stop the new tasks of a paused update that must not take over from an old one."""
    for slot in task_plan.slots().values():
        if len(slot.active) > 1 and has_running_task(context, slot):
            for task in updated_tasks(context, slot):
                if _is_held_back(context, slot, task):
                    task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def _is_held_back(context: ServiceContext, slot: Slot, attempt: Task) -> bool:
    if attempt.status.reason is Reason.BAD_RESPONSE:
        return True  # it would take over unattended, as after a reboot, with nothing to compare to
    if attempt.status.state >= TaskState.STARTING:
        return False
    if failed_task(context, slot) is None:
        return True  # a task may crash just after the update has gone on to the next slot
    # A task that has taken the last memory of its node is not tried again beside the old one.
    tried = (task for task in slot.tasks if task.created_at >= started_at(context.service))
    return any(tight_updates.is_crowded_out(task, slot.active) for task in tried)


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
        if context.group or not (
            most and is_in_progress(context.service) and has_running_task(context, slot)
        ):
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
        return (
            is_replaced and not has_running_task(context, slot) and waits_for_nodes(context, slot)
        )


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


def _replace(context: ServiceContext, task_plan: TaskPlan, slot: Slot, kept: list[Task]) -> None:
    """Give `slot` a new task. The old tasks in `kept` stay until that runs, or is prepared."""
    for task in slot.active:
        if task.id in task_plan.added:
            task_plan.discard(task)
        elif task not in kept:
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
    if kept:
        service = context.service
        at_once = is_start_first(service) and not update_order.awaits_volume_check(service)
        add_task(context, task_plan, slot.key, TaskState.RUNNING if at_once else TaskState.READY)
    else:
        fill_slot(context, task_plan, slot.key, task_plan.slots()[slot.key])


def _is_going_back(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` has given up an attempt of the update, and its next task has no node yet."""
    if len(slot.active) != 1 or not is_unassigned(task := slot.active[0]):
        return False
    return task.spec_version is None and any(not is_outdated(context, old) for old in slot.tasks)


def _awaits_comparison(context: ServiceContext, slot: Slot) -> bool:
    """Whether the new task of `slot` is gone, and a task with the previous spec still starts.

    A route or a front can keep errors from the visitors only beside an old task that answers.
    """
    service, before = context.service, context.before
    if before is None or not keeps_old_task_on_failure(service) or serves(context, slot):
        return False
    if any(is_on_down_node(context, task) for task in slot.active):
        return False  # nothing starts with the earlier spec during a loss grace
    task = awaited_task(context, slot)
    if task is None or is_outdated(before, task):
        return False
    recent = (other for other in slot.tasks if other.created_at >= started_at(service))
    if any(map(has_exited, recent)):
        return False  # a migration may have left the earlier spec unable to start
    has_tried = any(not is_outdated(context, other) for other in slot.tasks)
    return has_tried and (ROUTE in service.spec.labels or context.has_front(service))


def _old_tasks_to_keep(context: ServiceContext, slot: Slot) -> list[Task]:
    """Return the running tasks of `slot`, or else the starting ones.

    A task without a node would compete with the new task for one. So it is kept only if the new
    spec has been tried in vain, or if start-first counts on it: it has the spec to go back to.
    """
    if _is_going_back(context, slot):
        return slot.active
    running = [task for task in slot.active if task.status.state is TaskState.RUNNING]
    if kept := running or [task for task in slot.active if not is_unassigned(task)]:
        return kept
    if context.before is None or not restart.may_start_both(context.service):
        return []
    return [task for task in slot.active if not is_outdated(context.before, task)]


def finish(
    context: ServiceContext, task_plan: TaskPlan, slots: list[Slot], service: Service
) -> Service:
    """Complete the update, or request another pass for when its new tasks have been watched."""
    since = started_at(service)
    monitor = rules_of(service).monitor
    ends = [
        task_watch.watch_end(service, task, slot.tasks, monitor, context.now)
        for slot in slots
        for task in updated_tasks(context, slot)
        if task.created_at >= since and task.status.state is TaskState.RUNNING
    ]
    if any(ends):
        task_plan.schedule_wakeup(max(filter(None, ends)))
        return service
    rolled_back = state_of(service) == "rollback_started"
    return with_status(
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


def _start(context: ServiceContext, waiting: Iterable[Slot]) -> Service:
    if all(_only_leaves(context, slot) for slot in waiting):
        status = UpdateStatus(
            state="updating",
            started_at=context.now,
            message="rebalancing: update in progress",
            rebalancing=True,
        )
        return replace(context.service, update_status=status)
    again = state_of(context.service) in ROLLBACK_STATES
    status = UpdateStatus(
        state="rollback_started" if again else "updating",
        started_at=context.now,
        message="rollback in progress" if again else "update in progress",
    )
    return replace(context.service, update_status=status)


def _only_leaves(context: ServiceContext, slot: Slot) -> bool:
    """Whether the tasks of `slot` only have to move to other nodes, and need no other change."""
    return bool(slot.active) and not any(
        is_outdated(context, replace(task, leaving=False)) for task in slot.active
    )
