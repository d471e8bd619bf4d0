"""Says from a slot's tasks whether an update has to replace it, waits for it, or has failed."""

import datetime as dt
from collections.abc import Iterable, Iterator

from common.health import health_rules
from common.model.service import Service, UpdateStatus
from common.model.task import Task, TaskState
from common.reason_codes import START_FAILED, STARTING_WITH_DATA, Reason
from manager.orchestrator import front_trials, node_waits, restart, task_watch, tight_updates
from manager.orchestrator.presence import serves
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_exited,
    is_outdated,
    is_unassigned,
    node_is_down,
    node_is_drained,
    should_run,
    unexpired_deadline,
)
from manager.orchestrator.update import is_rolling_back, is_start_first, rules_of, started_at
from manager.specs import defaults


def pending_slots(context: ServiceContext, slots: Iterable[Slot]) -> Iterator[SlotKey]:
    """Return the keys of the slots that the update still has to replace, the next one first."""
    found = (s for s in slots if needs_update(context, s) and not is_set_aside(context, s))
    return (slot.key for slot in in_update_order(context, found))


def in_update_order(context: ServiceContext, slots: Iterable[Slot]) -> list[Slot]:
    """Put first the slots whose update interrupts nothing, and last those that would hold it up."""
    silent = context.silent_nodes()

    def rank(slot: Slot) -> tuple[bool, bool]:
        return any(task.node_id in silent for task in slot.active), serves(context, slot)

    return sorted(slots, key=rank)


def needs_replacement(context: ServiceContext, tasks: Iterable[Task]) -> bool:
    """Whether the update still has to replace `tasks`, the tasks of one slot."""
    return any(pending_slots(context, TaskPlan(tasks).slots().values()))


def is_updating_slot(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update is replacing the tasks of `slot` now, or has failed there."""
    if failed_task(context, slot) is not None:
        return True
    return is_busy(context, TaskPlan(()), slot, started_at(context.service))


def waits_for_nodes(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update waits for `slot`, whose tasks all have a node."""
    has_nodes = not any(map(is_unassigned, slot.active)) and not is_set_aside(context, slot)
    return has_nodes and is_busy(context, TaskPlan(()), slot, started_at(context.service))


def needs_update(context: ServiceContext, slot: Slot) -> bool:
    """Whether the update still has to replace the tasks of `slot`.

    If a task with the current spec should run in the slot, or has ended there, the update is done
    with this slot. An empty slot is updated only if the restart policy gave up on a task with an
    old spec.
    """
    if updated_tasks(context, slot):
        return False
    active = slot.active
    if not active:
        return restart.has_exhausted_restarts(context, slot) and is_outdated(
            context, slot.latest_task
        )
    # The old task stays if the new task failed and must not be restarted.
    # Failures in an earlier update to the same spec, or in an earlier move, do not count.
    if context.service.update_status is None:
        return True
    old = active[0]
    since = old.updated_at if old.leaving else started_at(context.service)
    return not any(
        has_exited(task) and task.created_at > old.created_at and not is_outdated(context, task)
        for task in slot.tasks
        if task.created_at >= since
    )


def is_busy(context: ServiceContext, task_plan: TaskPlan, slot: Slot, since: dt.datetime) -> bool:
    """Whether the update waits for the new task in `slot`.

    The update waits until the task has run for the service's update delay. If it has to wait,
    another pass is requested: for the end of the delay, or, if the task does not run yet, for the
    time at which the task counts as failed.

    Return False if the new task failed, because `apply_failure_action` handles this. Also return
    False if the task has no node, and the update skips it (see `_is_awaited`).
    """
    clean = updated_tasks(context, slot)
    if not clean or failed_task(context, slot) is not None:
        return False
    if front_trials.is_on_trial(slot):
        return True
    task = clean[-1]
    if task.status.state is TaskState.RUNNING:
        done = unexpired_deadline(context.now, task.updated_at, rules_of(context.service).delay)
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


def is_set_aside(context: ServiceContext, slot: Slot) -> bool:
    """Whether only a long loss grace keeps a new task of `slot` from starting."""
    if not slot.active:
        return False
    task = slot.active[0]
    if node_waits.is_stranded(context, task) and not is_outdated(context, task):
        # If the other nodes can run only one replica, skipping this slot would stop that replica
        # before any task of the new version has run.
        return context.capacity(task.slot) > 1
    if not node_waits.waits_out_loss_grace(context, slot):
        return False
    if restart.follows_lost_task(context, slot, task):
        return True
    return not is_start_first(context.service) and context.capacity(task.slot) > 0


def failed_task(context: ServiceContext, slot: Slot) -> Task | None:
    """Return the newest task of `slot` that belongs to this update and failed, or None."""
    since = started_at(context.service)
    for task in reversed(slot.tasks):
        if task.front_error and should_run(task) and not is_outdated(context, task):
            return task
        # The update also waits for an earlier task that is still starting, so that can be overdue.
        is_earlier = task.created_at < since and task.status.state >= TaskState.RUNNING
        if is_earlier or is_outdated(context, task):
            continue
        if _has_exited_early(context.service, task) and not _is_done(context.service, task):
            return None if tight_updates.gets_second_try(context, slot, task, since) else task
        if _is_overdue(context, slot, task):
            return task
    return None


def _has_exited_early(service: Service, task: Task) -> bool:
    return has_exited(task) and task_watch.watched_time(task) <= rules_of(service).monitor


def _is_done(service: Service, task: Task) -> bool:
    """Whether `task` is a command that is meant to end, such as a migration, and has succeeded.

    Not if a failure would keep or bring back another task: then the service is meant to run.
    """
    rules, spec = rules_of(service), service.spec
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
        and _overdue_at(task, started_at(context.service)) <= context.now
        and not restart.follows_lost_task(context, slot, task)
        and not is_set_aside(context, slot)
    )


def _may_finish_setup(service: Service, task: Task) -> bool:
    """Whether the update waits without a limit for `task`, which may be setting up its data.

    Those who wait for the update still get a failure. An application that only has a volume is
    rolled back if its service asks for that; a stateful one would be stopped halfway.
    """
    if task.status.reason not in STARTING_WITH_DATA:
        return False
    goes_back = task.stops_first or rules_of(service).failure_action == "rollback"
    return health_rules.is_stateful(task) or not goes_back


def _overdue_at(task: Task, since: dt.datetime) -> dt.datetime:
    """Return when `task` has to run, in an update begun at `since`. A restart delay is added."""
    if task.status.reason in START_FAILED and not has_exited(task):
        return task_watch.failed_start_deadline(task, since)
    return max(task.start_after or task.created_at, since) + restart.progress_limit(task)


def _is_awaited(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether the update has to see `task` run.

    It skips a replica that would have no node without the update either, as when a node is down,
    provided that other replicas can try the spec. A rollback or a rebalancing tries no new spec, so
    it skips all tasks that had no node before it.
    """
    if task.status.state.has_node:
        return True
    service, since = context.service, started_at(context.service)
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


def updated_tasks(context: ServiceContext, slot: Slot) -> list[Task]:
    return [task for task in slot.active if not is_outdated(context, task)]
