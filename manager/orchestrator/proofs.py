"""Marks the revisions of a service that have worked. Does no I/O.

A revision is proven once all of its replicas have served. Replicas that lack a node are left out,
but one has to have served. After an update that has tolerated failures, most of them suffice: one
bad node would otherwise tie the way back to an ever older revision. A failure within the `monitor`
time takes the proof back.

An earlier revision can be proven by its tasks, too. That is how a service gets its first mark if
release 0.8.0 has begun its update, or if it is so large that no pass has seen all of its tasks.
"""

import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskState
from manager.orchestrator import task_watch, update
from manager.orchestrator.global_services import meets_constraints
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    TaskPlan,
    has_exited,
    is_crash_loop,
    is_unassigned,
    node_is_down,
    should_run,
)
from manager.orchestrator.update_slots import failed_task
from manager.queries.group_majority import is_serving
from manager.specs import defaults, revisions
from manager.specs.outdated_tasks import matches_spec

# With a `monitor` of 0, a crash loop would otherwise be proven anew by each of its tasks.
_WATCH_MIN = dt.timedelta(seconds=1)


def with_current_proof(context: ServiceContext, task_plan: TaskPlan) -> Service:
    """Return the service, with its current revision marked if that has worked by now."""
    service = context.service
    if task_plan.is_partial or revisions.is_proven(service):
        return service
    slots = task_plan.slots().values()
    if len(slots) < defaults.replicas(service.spec):
        return service
    served = missing = 0
    for slot in slots:
        tasks = slot.active or slot.tasks[-1:]
        if all(_has_served(context, task_plan, slot, task, service.spec) for task in tasks):
            served += 1
        elif _has_place(context, slot):
            if update.state_of(service) != "completed":
                return service
            missing += 1
    if served <= missing:
        return service
    return revisions.with_proof(service, revisions.current_revision(service).number, context.now)


def with_earlier_proof(context: ServiceContext, task_plan: TaskPlan) -> Service:
    """Return the service with a mark on the revision that served when its update began."""
    service = context.service
    if task_plan.is_partial or revisions.is_proven(service) or not update.is_trying_spec(service):
        return service
    if not (unmarked := list(_unmarked(service))):
        return service
    slots = [slot for slot in task_plan.slots().values() if _has_place(context, slot)]
    # Without any mark, the revision that most replicas have served with is the best that is known.
    needed = max(len(slots), 1) if revisions.last_proven(service) else 1
    best = None
    for number, spec in unmarked:
        count = sum(
            any(_has_served(context, task_plan, slot, task, spec) for task in slot.tasks)
            for slot in slots
        )
        if count >= needed:
            best, needed = (number, spec), count + 1
    if best is None:
        return service
    number, spec = best
    marked = revisions.with_proof(service, number, context.now)
    if service.previous_spec and revisions.is_same_release(service.previous_spec, spec):
        return marked
    return replace(marked, previous_spec=replace(spec, mode=service.spec.mode))


def without_refuted_proof(context: ServiceContext, task_plan: TaskPlan) -> Service:
    """Return the service without its mark, if a task has failed while it was being watched."""
    service = context.service
    proven_at = revisions.current_revision(service).proven_at
    if proven_at is None:
        return service
    watched_until = proven_at + update.rules_of(service).monitor
    failed = [
        task
        for slot in task_plan.slots().values()
        for task in slot.tasks
        if task.updated_at <= watched_until and _has_crashed(service, task)
        if matches_spec(task, service, service.spec)
        if _may_have_counted(context, slot, task)
    ]
    if update.is_trying_spec(service) and update.started_at(service) <= proven_at:
        # An update watches each task from the end of its boot, which may be much later.
        failed += filter(None, (failed_task(context, slot) for slot in task_plan.slots().values()))
    if any(task.updated_at > proven_at for task in failed):
        return revisions.without_proof(service)
    return service


def _unmarked(service: Service) -> Iterator[tuple[int, ServiceSpec]]:
    """Yield the earlier revisions since the last proven one that had other tasks, newest first."""
    for revision in reversed(service.revisions):
        if revision.proven_at:
            return
        spec = revisions.spec_at_revision(service, revision.number)
        if not revisions.has_same_tasks(spec, service.spec):
            yield revision.number, spec


def _has_served(
    context: ServiceContext, task_plan: TaskPlan, slot: Slot, task: Task, spec: ServiceSpec
) -> bool:
    """Whether `task` shows that `spec` works. After a crash, it has to outlast the watch."""
    service, state = context.service, task.status.state
    if not matches_spec(task, service, spec):
        return False
    if state is TaskState.COMPLETE:
        return not _has_crashed(service, task)
    if state is TaskState.SHUTDOWN:
        return spec is not service.spec and task_watch.has_kept_running(task)
    node = context.node(task.node_id)
    if node is None or not meets_constraints(spec, node) or not is_serving(task, node):
        return False
    crashed = (other for other in slot.tasks if _has_crashed(service, other))
    if not any(matches_spec(other, service, spec) for other in crashed):
        return True
    until = task_watch.watch_end(service, task, slot.tasks, _watch(service), context.now)
    if until is not None:
        task_plan.schedule_wakeup(until)
    return until is None


def _may_have_counted(context: ServiceContext, slot: Slot, crashed: Task) -> bool:
    """Whether a proof may rest on `crashed`. In a crash loop, it had to outlast the watch."""
    has_outlasted = task_watch.watched_time(crashed) >= _watch(context.service)
    return has_outlasted or not is_crash_loop(slot, crashed, context.now)


def _watch(service: Service) -> dt.timedelta:
    return max(update.rules_of(service).monitor, _WATCH_MIN)


def _has_crashed(service: Service, task: Task) -> bool:
    """Exit code 0 counts, too, if the task was meant to go on."""
    if task_watch.has_crashed(service, task):
        return True
    if task.status.state is not TaskState.COMPLETE or task_watch.has_done_its_round(service, task):
        return False
    return defaults.restart_rules(task.spec).condition == "any"


def _has_place(context: ServiceContext, slot: Slot) -> bool:
    """Whether the replica of `slot` could serve if its spec worked."""
    if not slot.active:
        last = slot.latest_task
        return has_exited(last) and last.desired_state is TaskState.SHUTDOWN
    for task in slot.tasks:
        if not is_unassigned(task):
            is_there = should_run(task) or task.status.state.on_node
            if is_there and not node_is_down(context.node(task.node_id)):
                return True
        elif should_run(task) and (task.waits_for or not task.status.err):
            return True
    return False
