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

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from common.model.base import Version
from common.model.node import Node
from common.model.service import JobStatus, ReplicatedJob, Service
from common.model.task import Task, TaskState
from manager.orchestrator import job_time_limit, restart
from manager.orchestrator.global_services import (
    accepts_new_task,
    can_fill_slot,
    stop_ineligible_tasks,
)
from manager.orchestrator.new_tasks import fill_slot
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_completed,
    has_exited,
    should_run,
)
from manager.orchestrator.replicated import NEW_PER_PASS
from manager.specs import extensions, revisions
from manager.specs.extensions import JobSchedule
from manager.store.store import View


class ReplicatedJobMode:
    """Plans the tasks of replicated jobs for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        def plan_current(run: TaskPlan) -> None:
            restart.reconcile_restarts(context, run, lambda key: self.can_fill_slot(context, key))
            plan_replicated_job(context, run)

        _continue_earlier_runs(context, task_plan)
        plan_job_run(context, task_plan, plan_current)

    def can_fill_slot(self, context: ServiceContext, key: SlotKey) -> bool:
        return True


class GlobalJobMode:
    """Plans the tasks of global jobs for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        def plan_current(run: TaskPlan) -> None:
            restart.reconcile_restarts(context, run, lambda key: self.can_fill_slot(context, key))
            plan_global_job(context, run, view.find(Node))

        stop_ineligible_tasks(context, task_plan)
        plan_job_run(context, task_plan, plan_current)

    def can_fill_slot(self, context: ServiceContext, key: SlotKey) -> bool:
        return can_fill_slot(context, key)


def current_iteration(service: Service) -> Version | None:
    """Return the current iteration of `service`, or None if it is not a job."""
    return service.job_status.job_iteration if service.job_status is not None else None


def plan_job_run(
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
    stop_previous_runs(context, task_plan, schedule)
    current = [task for task in task_plan.tasks() if task.job_iteration == status.job_iteration]
    if not any(map(job_time_limit.was_aborted, current)):
        if schedule is None or status.replacing == status.job_iteration.index:
            plan_current(task_plan)
        else:
            _plan_beside(task_plan, TaskPlan(current), plan_current)
    job_time_limit.enforce(context, task_plan)


def _plan_beside(
    task_plan: TaskPlan, own: TaskPlan, plan_current: Callable[[TaskPlan], None]
) -> None:
    plan_current(own)
    for task in own.changed.values():
        task_plan.put(task)
    if own.wake_at is not None:
        task_plan.schedule_wakeup(own.wake_at)


def _continue_earlier_runs(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan the rest of the earlier runs of a replicated job that may overlap the current one."""
    service, status = context.service, context.service.job_status or JobStatus()
    runs: dict[Version, list[Task]] = {}
    for task in task_plan.tasks():
        run = task.job_iteration
        if run is not None and status.replacing <= run.index < status.job_iteration.index:
            runs.setdefault(run, []).append(task)
    for run, tasks in runs.items():
        if _may_continue(service, tasks):
            then = replace(service, job_status=replace(status, job_iteration=run))
            plan_rest = functools.partial(_plan_rest, dataclasses.replace(context, service=then))
            _plan_beside(task_plan, TaskPlan(tasks), plan_rest)


def _may_continue(service: Service, tasks: list[Task]) -> bool:
    """Whether the earlier run with these `tasks` may get further ones."""
    if any(
        job_time_limit.was_aborted(task) or task.desired_state is TaskState.REMOVE for task in tasks
    ):
        return False
    # A higher number of completions must not reopen a run that had ended before the change.
    changed = service.spec_version or Version()
    return any(_is_unfinished(task) or task.version.index >= changed.index for task in tasks)


def _plan_rest(context: ServiceContext, run: TaskPlan) -> None:
    """Fill the slots of an earlier run that had no task yet, or whose task had to leave."""
    for task in run.tasks():
        if (
            should_run(task)
            and not has_exited(task)
            and restart.is_evicted_or_lost(context, run, task)
        ):
            run.set_desired_state(task, TaskState.SHUTDOWN)
    job = context.service.spec.mode.replicated_job or ReplicatedJob()
    slots = run.slots()
    lost = [
        key for key, slot in slots.items() if not slot.active and not has_exited(slot.latest_task)
    ]
    # Gaps below the highest slot are history that was deleted.
    unused = range(max(task.slot for task in run.tasks()) + 1, (job.total_completions or 0) + 1)
    free = max((job.max_concurrent or 0) - sum(map(_is_unfinished, run.tasks())), 0)
    for key in itertools.islice(itertools.chain(lost, unused), min(free, NEW_PER_PASS)):
        fill_slot(context, run, key, slots.get(key))


def _is_unfinished(task: Task) -> bool:
    return should_run(task) and not task.status.state.has_ended


def stop_previous_runs(
    context: ServiceContext, task_plan: TaskPlan, schedule: JobSchedule | None = None
) -> None:
    """Plan to stop and remove the tasks of earlier runs.

    A scheduled job keeps the tasks of its last runs as history. If its schedule allows several runs
    at the same time, its earlier runs continue. But their failed tasks are not tried again.
    """
    status = context.service.job_status or JobStatus()
    now, number = status.job_iteration, status.job_iteration.index
    unfinished = {task.job_iteration for task in task_plan.tasks() if _is_unfinished(task)}
    # The highest slot goes last, because it shows how far its run has come.
    for task in sorted(task_plan.tasks(), key=lambda task: task.slot):
        if task.job_iteration == now:
            continue
        run = task.job_iteration.index if task.job_iteration is not None else -1
        goes_on = run >= status.replacing and task.job_iteration in unfinished
        if schedule is not None and goes_on and not task.status.state.has_ended:
            continue
        if schedule is None or (run < number - schedule.history and not goes_on):
            task_plan.set_desired_state(task, TaskState.REMOVE)
        elif not has_completed(task) and should_run(task):
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def plan_replicated_job(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan new tasks of a replicated job, within its limit of concurrent tasks."""
    job = context.service.spec.mode.replicated_job or ReplicatedJob()
    at_once = job.max_concurrent or 0
    total = job.total_completions or 0
    slots = _of_this_run(context, task_plan)
    if has_ended_before_change(context.service, slots):
        return
    done = {slot.key for slot in slots if _is_done(slot)}
    busy = {slot.key for slot in slots if slot.active} - done
    dead = {slot.key for slot in slots if _has_given_up(context, slot)}
    used = done | busy | dead
    missing = min(at_once - len(busy), total - len(used))
    if missing > NEW_PER_PASS:
        missing = NEW_PER_PASS
        task_plan.schedule_wakeup(context.now)
    everything = task_plan.slots()
    number = 0
    while missing > 0:
        number += 1
        if number not in used:
            fill_slot(context, task_plan, number, everything.get(number))
            missing -= 1


def has_ended_before_change(service: Service, run: Iterable[Slot]) -> bool:
    """Whether a scheduled job was changed after the end of `run`, which must not reopen it."""
    if extensions.parse_stored(service.spec).schedule is None:
        return False
    changed, last = service.spec_version or Version(), [slot.latest_task for slot in run]
    return bool(last) and all(has_exited(t) and t.version.index < changed.index for t in last)


def plan_global_job(context: ServiceContext, task_plan: TaskPlan, nodes: Iterable[Node]) -> None:
    """Plan a task for each of `nodes` that still needs one for the current run of the job.

    A change of a scheduled job must not start tasks. So if the job was changed after the start of
    its last run, and this run has ended, nodes without a task wait for the next run. They
    also do that after the time limit.
    """
    service, current = context.service, _of_this_run(context, task_plan)
    given_up = {slot.key for slot in current if _has_given_up(context, slot)}
    has_ended = all(
        _is_done(slot) or (not slot.active and has_exited(slot.latest_task)) for slot in current
    )
    is_scheduled = extensions.parse_stored(service.spec).schedule is not None
    if has_ended and is_scheduled and _is_changed_since_start(service, current):
        return
    end = job_time_limit.job_deadline(context)
    if has_ended and current and end is not None and end <= context.now:
        return
    tried = given_up | {slot.key for slot in current if slot.active}
    slots = task_plan.slots()
    for node in nodes:
        if node.id not in tried and accepts_new_task(context.service.spec, node):
            fill_slot(context, task_plan, node.id, slots.get(node.id))


def _is_changed_since_start(service: Service, run: list[Slot]) -> bool:
    if run:
        return any(task.spec_version != service.spec_version for slot in run for task in slot.tasks)
    # The run has found no node, or its tasks were deleted with their node.
    started_at = (service.job_status or JobStatus()).last_execution
    return started_at is not None and revisions.current_revision(service).at > started_at


def _has_given_up(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` gets no further task in this run.

    A change of the spec resets the number of attempts, but it must not reopen a run.
    """
    if restart.has_exhausted_restarts(context, slot):
        return True
    service, last = context.service, slot.latest_task
    return not slot.active and has_exited(last) and last.spec_version != service.spec_version


def _of_this_run(context: ServiceContext, task_plan: TaskPlan) -> list[Slot]:
    """Return the slots of the current run. They contain no tasks of other runs."""
    now = current_iteration(context.service)
    found = []
    for slot in task_plan.slots().values():
        tasks = tuple(task for task in slot.tasks if task.job_iteration == now)
        if tasks:
            found.append(Slot(slot.key, tasks))
    return found


def _is_done(slot: Slot) -> bool:
    return any(has_completed(task) for task in slot.tasks)
