"""Decides whether and when a new task replaces one that has ended.

All information comes from the stored tasks, including the number of restarts. So a new leader
continues where the previous one stopped.
"""

import datetime as dt
import itertools
from collections.abc import Callable

from msgspec.structs import replace

from common.model import proxy_network
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import job_time_limit, update
from manager.orchestrator.new_tasks import add_task, context_for_slot, fill_slot
from manager.orchestrator.reconcile_state import (
    STOP_MARGIN,
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_completed,
    has_exited,
    has_stopped,
    is_on_down_node,
    is_outdated,
    is_unassigned,
    must_evict,
    node_is_down,
    node_is_drained,
    presumed_stop_time,
    should_run,
    target_task_state,
    unexpired_deadline,
    unheard_node_grace,
)
from manager.specs import defaults, local_volumes, update_order
from manager.specs.outdated_tasks import is_task_outdated

# Maximum time for which a new task waits until the old one has stopped. The time is longer if the
# service has a longer stop grace period.
STOP_LIMIT = dt.timedelta(seconds=60)
# A new task that is not running after this time is no longer awaited, and usually fails its
# update. The time is longer if the service has a long stop grace period.
PROGRESS_LIMIT = dt.timedelta(minutes=10)
_UNFIT = (Reason.NODES_UNFIT, Reason.NO_NEIGHBOR)  # no stop of another task would help


def reconcile_restarts(
    context: ServiceContext, task_plan: TaskPlan, may_replace: Callable[[SlotKey], bool]
) -> None:
    """Plan the replacement of ended tasks, as far as the restart policy allows it.

    If a node is drained, down or removed, its unfinished tasks are only stopped here. The caller
    replaces these tasks, whatever the restart policy is.
    """
    for slot in task_plan.slots().values():
        if context.before and may_replace(slot.key) and _fall_back(context, task_plan, slot):
            continue
        for task in slot.active:
            if has_completed(task):
                continue
            if _is_over(task):
                if _waits_out_its_delay(context, task):
                    task_plan.schedule_wakeup(task.start_after or context.now)
                    continue
                task_plan.set_desired_state(task, TaskState.SHUTDOWN)
                if may_replace(slot.key) and _needs_successor(context, task_plan, slot, task):
                    _retry(context_for_slot(context, slot, task), task_plan, slot, task)
            elif is_evicted_or_lost(context, task_plan, task):
                task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def _fall_back(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> bool:
    """Give the earlier spec to a slot that an attempt of the update has left without a replica.

    Return whether it did. An attempt that would hold back the task that works is given up, until
    the update takes the slot again.
    """
    before = context.before
    old = [task for task in slot.active if is_outdated(context, task)]
    attempts = [task for task in slot.active if task not in old]
    if before is None or len(old) > 1 or slot.active == old == [slot.latest_task]:
        return False
    if any(task.status.state is TaskState.RUNNING for task in attempts):
        return False
    if not (_has_lost(context, task_plan, slot, old[0]) if old else _is_stuck(context, slot)):
        return False
    live = [task for task in attempts if _is_on_its_way(context, task_plan, task)]
    if live and (live[0].stops_first or not may_start_both(context.service)):
        return False
    for task in slot.active:
        if task not in live:
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)
    replaced = old[0] if old else _last_exit(slot)
    if replaced and _is_over(replaced):
        _retry(before, task_plan, slot, replaced)
    else:
        fill_slot(before, task_plan, slot.key, slot)
    return True


def _has_lost(context: ServiceContext, task_plan: TaskPlan, slot: Slot, old: Task) -> bool:
    """Whether the task `old` needs a successor with the earlier spec now."""
    before = context_for_slot(context, slot, old)
    if before is context:
        return False
    if not _is_over(old):
        return is_evicted_or_lost(context, task_plan, old)
    return not _waits_out_its_delay(context, old) and may_restart(before, slot, old, context.now)


def _is_stuck(context: ServiceContext, slot: Slot) -> bool:
    """Whether the only task of `slot` is an attempt without a node that is not worth the wait.

    Either its update has failed elsewhere, or only the earlier spec might fit on a node.
    """
    if len(slot.active) != 1 or context.before is None or not is_unassigned(slot.active[0]):
        return False
    ended = _last_exit(slot)
    if ended and not may_restart(context.before, slot, ended, context.now):
        return False
    task = slot.active[0]
    if update.is_paused(context.service) and any(is_outdated(context, old) for old in slot.tasks):
        return context_for_slot(context, slot, task) is context.before
    if task.status.reason not in _UNFIT:
        return False
    if _needs(context.service.spec) == _needs(context.before.service.spec):
        return False
    return context_for_slot(context, slot, None) is context.before


def _last_exit(slot: Slot) -> Task | None:
    """Return the youngest task of `slot` that need not run, if it has ended by itself."""
    return next(filter(has_exited, _leftovers(slot)[-1:]), None)


def _needs(spec: ServiceSpec) -> tuple[object, ...]:
    """Return the parts of `spec` that can rule out a node."""
    template = spec.task_template
    container = template.container_spec or ContainerSpec()
    return (
        template.placement,
        template.resources,
        template.log_driver,
        container.mounts,
        container.required_privileges,
        spec.labels,
    )


def _is_on_its_way(context: ServiceContext, task_plan: TaskPlan, attempt: Task) -> bool:
    if not update.is_in_progress(context.service) or not attempt.status.state.on_node:
        return False
    return not is_evicted_or_lost(context, task_plan, attempt)


def may_start_both(service: Service) -> bool:
    """Whether a task with the earlier spec may start while one with the current spec does."""
    return update.is_start_first(service) and not local_volumes.writes_data(service)


def is_evicted_or_lost(context: ServiceContext, task_plan: TaskPlan, task: Task) -> bool:
    """Whether `task` has to leave its node, or was lost with it.

    If its node is down but not drained, `task` stays until the end of the service's `loss_grace`.
    Another pass is requested for this time.
    """
    if task.status.state is TaskState.ORPHANED or task.id in context.detached:
        return True
    if not task.node_id or is_unassigned(task) or task.id in context.spared:
        return False
    return must_evict(context, task_plan, context.node(task.node_id))


def may_restart(context: ServiceContext, slot: Slot, ended: Task, at: dt.datetime) -> bool:
    """Whether the restart policy allows another task after `ended`, a task of `slot`.

    The policy can limit the number of restarts. If the policy has a window, only restarts
    within this time before `at` count.
    """
    rules = defaults.service_restart_rules(context.service.spec)
    if rules.condition == "none" or job_time_limit.was_aborted(ended):
        return False
    if rules.condition == "on-failure" and ended.status.state is TaskState.COMPLETE:
        return False
    if not rules.max_attempts:
        return True
    since = at - rules.window if rules.window else None
    return count_restarts(context, slot, since) < rules.max_attempts


def count_restarts(context: ServiceContext, slot: Slot, since: dt.datetime | None) -> int:
    """Return how many restarts `slot` had after `since`, or in all if `since` is None.

    Tasks with an old spec do not count, so a change of the spec sets the number to 0. Earlier runs
    of a job do not count either.
    """
    same = [
        task
        for task in slot.tasks
        if task.job_iteration == slot.latest_task.job_iteration
        and not is_task_outdated(context.service, task, context.node(task.node_id))
    ]
    return sum(
        has_exited(before) and (since is None or after.created_at >= since)
        for before, after in itertools.pairwise(same)
    )


def has_exhausted_restarts(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` stays empty, because the restart policy allows no further attempt."""
    latest = slot.latest_task
    return (
        not slot.active
        and latest.desired_state is TaskState.SHUTDOWN
        and has_exited(latest)
        and not latest.was_stopped
        and not may_restart(
            context_for_slot(context, slot, latest), slot, latest, latest.updated_at
        )
    )


def is_taken(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` counts as one of the replicas."""
    return bool(slot.active) or has_exhausted_restarts(context, slot)


def has_lost_its_task(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` is empty, but was neither scaled away nor has given up."""
    return not is_taken(context, slot) and slot.latest_task.desired_state is TaskState.SHUTDOWN


def start_delayed_tasks(context: ServiceContext, task_plan: TaskPlan, *, start_first: bool) -> None:
    """Start tasks whose restart delay has passed, and whose predecessor has stopped.

    The predecessor is the old task in the same slot. If it has not stopped within `stop_timeout`,
    the new task starts anyway, except within `unheard_node_grace`. Without `start_first`, or with
    `Task.stops_first`, the new task also waits while the old task should still run.
    """
    awaits_check = update_order.awaits_volume_check(context.service)
    for slot in task_plan.slots().values():
        for task in slot.active if start_first else slot.active[:1]:
            if task.desired_state is not TaskState.READY or task.status.state.has_ended:
                continue
            is_unchecked = awaits_check and task.status.state < TaskState.READY
            if (task.stops_first or is_unchecked) and task is not slot.active[0]:
                continue
            due = _due(context, task_plan, slot, task)
            target = target_task_state(context.service)
            if due is not None:
                task_plan.schedule_wakeup(due)
            elif follows_lost_task(context, slot, task):
                # The wait for the lost task does not count towards the start deadline.
                task_plan.put(replace(task, desired_state=target, start_after=context.now))
            else:
                task_plan.set_desired_state(task, target)


def follows_lost_task(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether `task` has yet to be started in the place of a task whose node is down."""
    if task.desired_state is not TaskState.READY or len(slot.active) > 1:
        return False
    return any(is_on_down_node(context, old) for old in _leftovers(slot))


def stop_timeout(task: Task) -> dt.timedelta:
    """Return the maximum time for which a new task waits until the old `task` has stopped."""
    return max(STOP_LIMIT, defaults.stop_timeout(task.spec) + STOP_MARGIN)


def progress_limit(task: Task) -> dt.timedelta:
    """Return how long `task` may take until it runs. Before that, the old task may have to stop."""
    return PROGRESS_LIMIT + stop_timeout(task) - STOP_LIMIT


def _is_over(task: Task) -> bool:
    """Whether `task` has ended, except by the loss of its node."""
    return task.status.state.has_ended and task.status.state is not TaskState.ORPHANED


def _waits_out_its_delay(context: ServiceContext, task: Task) -> bool:
    """Whether `task` ended during preparation, before its restart delay had passed.

    In this case, the next task is created only after the delay. Otherwise, the delay would have no
    effect on a node that rejects each task at once.
    """
    return task.desired_state is TaskState.READY and _delayed_until(context, task) is not None


def _delayed_until(context: ServiceContext, task: Task) -> dt.datetime | None:
    """Return the end of the restart delay of `task`, or None if it has passed or there is none."""
    if task.start_after is None:
        return None
    return unexpired_deadline(context.now, task.created_at, task.start_after - task.created_at)


def _needs_successor(context: ServiceContext, task_plan: TaskPlan, slot: Slot, task: Task) -> bool:
    """Whether `slot` needs a new task, because `task` has ended.

    During an update, a slot can have an old and a new task. Only the new task is replaced after its
    end, unless the slot goes back to the earlier spec (see `_fall_back`).
    """
    others = [
        other
        for other in slot.active
        if other.id != task.id
        and not _is_over(other)
        and not is_evicted_or_lost(context, task_plan, other)
    ]
    if not others:
        return slot.active[-1].id == task.id
    if is_task_outdated(context.service, task, context.node(task.node_id)):
        return False
    return all(
        is_task_outdated(context.service, other, context.node(other.node_id)) for other in others
    )


def _retry(context: ServiceContext, task_plan: TaskPlan, slot: Slot, task: Task) -> None:
    if not may_restart(context, slot, task, context.now):
        return
    delay = _delay(context, task)
    # During an update, the old task may still serve. It must not stop before the new one is tried.
    others = [*_leftovers(slot), *(other for other in slot.active if other.id != task.id)]
    waits = delay or any(not has_stopped(context, slot, t) for t in others)
    add_task(
        context,
        task_plan,
        slot.key,
        TaskState.READY if waits else target_task_state(context.service),
        context.now + delay if delay else None,
    )


def _delay(context: ServiceContext, ended: Task) -> dt.timedelta:
    """Return how long to wait before `ended` is replaced.

    There is no delay if the node of `ended` is drained, down or removed, or if `ended` does not
    have the service's current spec. But a proxy starts again on its drained node, so it waits.
    """
    node = context.node(ended.node_id)
    moves = ended.node_id and node_is_drained(node) and not proxy_network.is_proxy_task(ended)
    if moves or is_task_outdated(context.service, ended, node):
        return dt.timedelta()
    return defaults.restart_rules(context.service.spec.task_template).delay


def _leftovers(slot: Slot) -> list[Task]:
    return [task for task in slot.tasks if not should_run(task)]


def _due(
    context: ServiceContext, task_plan: TaskPlan, slot: Slot, task: Task
) -> dt.datetime | None:
    """Return until when `task` waits unless something changes, or None if it may start now."""
    times = [_delayed_until(context, task)]
    for old in _leftovers(slot):
        # The stop was requested either in this pass, or by the task's last update.
        since = context.now if old.id in task_plan.changed else old.updated_at
        times.append(_stop_deadline(context, slot, old, since))
    return max((time for time in times if time is not None), default=None)


def _stop_deadline(
    context: ServiceContext, slot: Slot, old: Task, since: dt.datetime
) -> dt.datetime | None:
    """Return the deadline for the shutdown requested at `since`, or None if the wait is over."""
    node = context.node(old.node_id)
    if node is None or has_stopped(context, slot, old):
        return None
    if node_is_down(node):
        return presumed_stop_time(context, slot, old)
    # A disconnected node gets the stop request only when it reconnects.
    since = max(since, node.updated_at)
    if deadline := unexpired_deadline(context.now, since, stop_timeout(old)):
        return deadline
    grace_end = unexpired_deadline(context.now, since, unheard_node_grace(context, node))
    # No event says that a silent node is back, and a loss grace may last for hours.
    return grace_end and min(grace_end, context.now + STOP_LIMIT)
