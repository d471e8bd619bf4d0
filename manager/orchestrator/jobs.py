"""Plans the tasks of jobs: services whose tasks end by themselves.

Each run of a job is called an iteration. A scheduled job runs again when it is due, or when a user
forces it. Any other job runs again when a user changes it. A new run removes the tasks of the
previous run. But a scheduled job keeps the tasks of its last runs as history, and with the overlap
rule "allow", unfinished runs continue.

A replicated job has one slot for each completion that it needs. A slot is done when its task has
completed. A global job has one task on each active node that meets its constraints.

The restart policy decides whether a failed task is tried again. A completed task is never repeated,
not even with the restart condition "any". A run that has hit its time limit gets no more tasks.
"""

from collections.abc import Callable, Iterable

from common.model.base import Version
from common.model.node import Node
from common.model.service import JobStatus, ReplicatedJob, Service
from common.model.task import TaskState
from manager.orchestrator import restart, time_limit
from manager.orchestrator.global_services import close_ineligible, may_fill, takes_new
from manager.orchestrator.reconcile_state import (
    Key,
    ServiceContext,
    Slot,
    TaskPlan,
    fill_slot,
    has_completed,
    has_exited,
    is_active,
)
from manager.orchestrator.replicated import NEW_PER_PASS
from manager.specs import extensions
from manager.specs.extensions import Schedule
from manager.store.store import View


class ReplicatedJobMode:
    """Plans the tasks of replicated jobs for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        def plan_current(run: TaskPlan) -> None:
            restart.reconcile_restarts(context, run, lambda key: self.may_fill(context, key))
            plan(context, run)

        plan_run(context, task_plan, plan_current)

    def may_fill(self, context: ServiceContext, key: Key) -> bool:
        return True


class GlobalJobMode:
    """Plans the tasks of global jobs for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        def plan_current(run: TaskPlan) -> None:
            restart.reconcile_restarts(context, run, lambda key: self.may_fill(context, key))
            plan_everywhere(context, run, view.find(Node))

        close_ineligible(context, task_plan)
        plan_run(context, task_plan, plan_current)

    def may_fill(self, context: ServiceContext, key: Key) -> bool:
        return may_fill(context, key)


def iteration(service: Service) -> Version | None:
    """Return the current iteration of `service`, or None if it is not a job."""
    return service.job_status.job_iteration if service.job_status is not None else None


def plan_run(
    context: ServiceContext, task_plan: TaskPlan, plan_current: Callable[[TaskPlan], None]
) -> None:
    """Plan the tasks of the current run with `plan_current`, and the end of earlier runs.

    Some scheduled jobs allow earlier runs to continue beside the current run. Then each run has its
    own slots, so `plan_current` gets only the tasks of the current run.
    """
    service, status = context.service, context.service.job_status or JobStatus()
    schedule = extensions.parse_stored(service.spec).schedule
    if schedule is not None and status.last_execution is None:
        return  # the first run of this scheduled job is not due yet
    close_earlier_runs(context, task_plan, schedule)
    current = [task for task in task_plan.tasks() if task.job_iteration == status.job_iteration]
    if not any(map(time_limit.has_hit, current)):
        if schedule is None or status.replacing == status.job_iteration.index:
            plan_current(task_plan)
        else:
            _plan_beside(task_plan, TaskPlan(current), plan_current)
    time_limit.enforce(context, task_plan)


def _plan_beside(
    task_plan: TaskPlan, own: TaskPlan, plan_current: Callable[[TaskPlan], None]
) -> None:
    plan_current(own)
    for task in own.changed.values():
        task_plan.put(task)
    if own.wake_at is not None:
        task_plan.wake(own.wake_at)


def close_earlier_runs(
    context: ServiceContext, task_plan: TaskPlan, schedule: Schedule | None = None
) -> None:
    """Plan to stop and remove the tasks of earlier runs.

    A scheduled job keeps the tasks of its last runs as history. If its schedule allows several runs
    at the same time, its earlier runs continue. But their failed tasks are not tried again.
    """
    status = context.service.job_status or JobStatus()
    now, number = status.job_iteration, status.job_iteration.index
    for task in task_plan.tasks():
        if task.job_iteration == now:
            continue
        run = task.job_iteration.index if task.job_iteration is not None else -1
        over = task.status.state.has_ended
        if schedule is not None and run >= status.replacing and not over:
            continue
        if schedule is None or run < number - schedule.history:
            task_plan.desire(task, TaskState.REMOVE)
        elif not has_completed(task) and is_active(task):
            task_plan.desire(task, TaskState.SHUTDOWN)


def plan(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan new tasks of a replicated job, within its limit of concurrent tasks."""
    job = context.service.spec.mode.replicated_job or ReplicatedJob()
    at_once = job.max_concurrent or 0
    total = job.total_completions or 0
    slots = _of_this_run(context, task_plan)
    done = {slot.key for slot in slots if _is_done(slot)}
    busy = {slot.key for slot in slots if slot.active} - done
    dead = {slot.key for slot in slots if _has_given_up(context, slot)}
    used = done | busy | dead
    missing = min(at_once - len(busy), total - len(used))
    if missing > NEW_PER_PASS:
        missing = NEW_PER_PASS
        task_plan.wake(context.now)
    everything = task_plan.slots()
    number = 0
    while missing > 0:
        number += 1
        if number not in used:
            fill_slot(context, task_plan, number, everything.get(number))
            missing -= 1


def plan_everywhere(context: ServiceContext, task_plan: TaskPlan, nodes: Iterable[Node]) -> None:
    """Plan a task for each of `nodes` that still needs one for the current run of the job.

    A change of a scheduled job must not start tasks. So if the job was changed after the start of
    its last run, and this run has ended, nodes without a task wait for the next run. They
    also do that after the time limit.
    """
    service, current = context.service, _of_this_run(context, task_plan)
    given_up = {slot.key for slot in current if _has_given_up(context, slot)}
    has_ended = all(
        _is_done(slot) or (not slot.active and has_exited(slot.latest)) for slot in current
    )
    is_changed = any(t.spec_version != service.spec_version for slot in current for t in slot.tasks)
    if has_ended and is_changed and extensions.parse_stored(service.spec).schedule is not None:
        return
    end = time_limit.end_of_run(context)
    if has_ended and current and end is not None and end <= context.now:
        return
    tried = given_up | {slot.key for slot in current if slot.active}
    slots = task_plan.slots()
    for node in nodes:
        if node.id not in tried and takes_new(context.service.spec, node):
            fill_slot(context, task_plan, node.id, slots.get(node.id))


def _has_given_up(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` gets no further task in this run.

    A change of the spec resets the number of attempts, but it must not start a scheduled job.
    """
    if restart.has_given_up(context, slot):
        return True
    service, last = context.service, slot.latest
    is_changed = not slot.active and has_exited(last) and last.spec_version != service.spec_version
    return is_changed and extensions.parse_stored(service.spec).schedule is not None


def _of_this_run(context: ServiceContext, task_plan: TaskPlan) -> list[Slot]:
    """Return the slots of the current run. They contain no tasks of other runs."""
    now = iteration(context.service)
    found = []
    for slot in task_plan.slots().values():
        tasks = tuple(task for task in slot.tasks if task.job_iteration == now)
        if tasks:
            found.append(Slot(slot.key, tasks))
    return found


def _is_done(slot: Slot) -> bool:
    return any(has_completed(task) for task in slot.tasks)
