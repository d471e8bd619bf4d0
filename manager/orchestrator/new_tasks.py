"""Plans new tasks, and chooses whether they get the current spec or the one before. Does no I/O."""

import datetime as dt
from collections.abc import Sequence

from msgspec.structs import replace

from common.model.base import Annotations
from common.model.service import Service
from common.model.task import Task, TaskState, TaskStatus
from common.reason_codes import Reason
from common.volumes import anonymous_volumes
from manager.allocator.allocations import PENDING_MESSAGE, needs_no_allocation
from manager.control.chunked_iteration import by_age
from manager.orchestrator import update
from manager.orchestrator.lasting_hostname import name_task
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    has_exited,
    has_stopped,
    is_crash_loop,
    is_on_down_node,
    is_outdated,
    target_task_state,
)
from manager.specs import defaults, local_volumes
from manager.specs.outdated_tasks import is_task_outdated, runs_same_code

_LACKS_IMAGE = (Reason.IMAGE_MISSING, Reason.SHARED_IMAGE_LOST)


def add_task(
    context: ServiceContext,
    task_plan: TaskPlan,
    key: SlotKey,
    desired: TaskState,
    start_after: dt.datetime | None = None,
) -> Task:
    """Plan a new task in slot `key`. If `key` is a node id, the task is bound to that node."""
    if task_plan.pattern is None or task_plan.pattern[0] is not context:
        task_plan.pattern = context, _pattern(context)
    task_id = context.new_id()
    task = replace(
        task_plan.pattern[1],
        id=task_id,
        name=f"{context.service.spec.name}.{key}.{task_id}",
        slot=key if isinstance(key, int) else 0,
        node_id=key if isinstance(key, str) else "",
        desired_state=desired,
        start_after=start_after,
    )
    if context.service.hostname:
        slot = task_plan.slots().get(key)
        task = name_task(context.service, task, slot.tasks if slot else ())
    names = local_volumes.anonymous_names(context.service, task.slot)
    if names and task.spec.container_spec is not None:
        container = anonymous_volumes.with_names(task.spec.container_spec, names)
        task = replace(task, spec=replace(task.spec, container_spec=container))
    task_plan.put(task)
    task_plan.added.add(task.id)
    return task


def _pattern(context: ServiceContext) -> Task:
    """Return a task with the fields that all new tasks of the service share."""
    service = context.service
    spec = service.spec.task_template
    if spec.log_driver is None and context.log_driver is not None:
        spec = replace(spec, log_driver=context.log_driver)
    # A task that needs no addresses and no new ports starts as PENDING, which saves one write.
    allocated = not context.waits_for and needs_no_allocation(service)
    return Task(
        id="",
        created_at=context.now,
        spec=spec,
        service_id=service.id,
        service_annotations=Annotations(name=service.spec.name, labels=service.spec.labels),
        status=TaskStatus(
            timestamp=context.now,
            state=TaskState.PENDING if allocated else TaskState.NEW,
            message=PENDING_MESSAGE if allocated else "created",
            err=context.waits_for.text,
            reason_code=context.waits_for.reason.value,
        ),
        desired_state=target_task_state(service),
        spec_version=service.spec_version,
        job_iteration=service.job_status.job_iteration if service.job_status else None,
        ports=service.endpoint.ports if allocated else defaults.host_ports(service.spec),
        waits_for=context.waits_for.text,
    )


def fill_slot(
    context: ServiceContext, task_plan: TaskPlan, key: SlotKey, slot: Slot | None
) -> None:
    """Plan a task for an empty slot. It waits for old tasks of the slot that still run."""
    tasks = _without_cancelled_attempts(slot.tasks if slot is not None else ())
    if (served := _stopped_old_task(context, tasks)) is not None:
        tasks = (served,)
    replaced = next((task for task in reversed(tasks) if not has_exited(task)), None)
    context = context_for_slot(context, slot, replaced)
    waits = slot is not None and any(not has_stopped(context, slot, task) for task in slot.tasks)
    task = add_task(
        context, task_plan, key, TaskState.READY if waits else target_task_state(context.service)
    )
    last = next((old for old in reversed(tasks) if old.was_stopped or not has_exited(old)), None)
    if last is not None and last.was_stopped:
        is_changed = is_task_outdated(context.service, last, context.node(last.node_id))
        task_plan.put(replace(task, resumes=not is_changed))


def _without_cancelled_attempts(tasks: Sequence[Task]) -> Sequence[Task]:
    """Leave out the younger tasks that were given up before `stack stop` stopped an older one."""
    stopped = next((task for task in reversed(tasks) if task.was_stopped), None)
    if stopped is None:
        return tasks
    # The node of `stopped` may report its end only after the start.
    return [
        task
        for task in tasks
        if by_age(task) <= by_age(stopped) or task.resumes or task.created_at >= stopped.updated_at
    ]


def _stopped_old_task(context: ServiceContext, tasks: Sequence[Task]) -> Task | None:
    """Return the old task that served beside the attempts of an update until `stack stop`."""
    if context.before is None:
        return None
    old = [t for t in tasks if is_task_outdated(context.service, t, context.node(t.node_id))]
    # The attempts of an earlier update are old, too.
    return next((t for t in _without_cancelled_attempts(old)[-1:] if t.was_stopped), None)


def context_for_slot(
    context: ServiceContext, slot: Slot | None, replaced: Task | None
) -> ServiceContext:
    """Return the context for the task that follows `replaced`: `context`, or its `before`."""
    before = context.before
    if before is None:
        return context
    if slot is None:
        return before if context.holds_spec or _may_add_replicas(context, before) else context
    if not context.holds_spec and has_touched_files(context, slot):
        return context
    if replaced is None:
        return before
    is_paused = update.is_paused(context.service)
    if not is_outdated(context, replaced):
        attempts = (task for task in slot.tasks if not is_outdated(context, task))
        has_started = any(_may_have_started(context, slot, task) for task in attempts)
        return before if is_paused and not has_started else context
    if context.holds_spec:
        return before
    # The update may be the fix for these.
    keeps_failing = not is_paused and is_crash_loop(slot, replaced, context.now)
    return context if keeps_failing or replaced.status.reason in _LACKS_IMAGE else before


def _may_add_replicas(context: ServiceContext, before: ServiceContext) -> bool:
    """Whether the earlier spec was meant for so many replicas.

    A release that adds replicas may also bring what they need, such as a volume for each.
    """
    service = context.service
    previous = service.previous_spec or service.spec
    if defaults.replicas(previous) < defaults.replicas(service.spec):
        return False
    sources = local_volumes.sources_by_mount_path
    is_remounted = sources(before.service) != sources(service)
    return not (is_remounted and local_volumes.writes_data(before.service))


def has_touched_files(context: ServiceContext, slot: Slot) -> bool:
    """Whether a later spec than that of `before` has started on data that `slot` writes to.

    It may have upgraded the files, so only a rollback gives them to the earlier spec again.
    """
    if context.before is None or not local_volumes.writes_data(context.before.service):
        return False
    earlier = context.before.service
    for task in reversed(slot.tasks):
        if _may_have_started(context, slot, task):
            return not (runs_same_code(task, earlier) or _precedes_way_back(context.service, task))
    # The history may have lost the task that has started.
    return not any(runs_same_code(task, earlier) for task in slot.tasks)


def _precedes_way_back(service: Service, task: Task) -> bool:
    """Whether `task` is older than a revision that has worked, as in a slot that has no room.

    The revision of a rollback has worked before it begins, and may not have reached this slot.
    """
    proven = ((one.at, one.proven_at) for one in service.revisions if one.proven_at)
    return any(task.created_at < began_at <= proven_at for began_at, proven_at in proven)


def has_never_started(task: Task) -> bool:
    """Whether the status of `task` alone shows that it has had no process."""
    status = task.status
    if status.state is TaskState.SHUTDOWN:
        return not status.ran_s and status.reason is Reason.NEVER_PLACED
    return status.state < TaskState.STARTING or status.state is TaskState.REJECTED


def _may_have_started(context: ServiceContext, slot: Slot, task: Task) -> bool:
    status = task.status
    if has_never_started(task):
        return False
    if status.state is not TaskState.SHUTDOWN or status.ran_s:
        return True
    # With stop-first, a task starts only after its predecessor has ended.
    return update.is_start_first(context.service) or not any(
        not old.status.state.has_ended or old.status.timestamp >= status.timestamp
        for old in slot.tasks
        if by_age(old) < by_age(task) and not is_on_down_node(context, old)
    )
