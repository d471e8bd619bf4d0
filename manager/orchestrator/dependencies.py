"""Decides what a service waits for before it starts or is updated.

A service waits while its volume is moved or restored. A backup job waits for the command that has
to run first. All other reasons are dependencies (label `shoal.depends_on`).

A new task waits until each dependency of its service meets its condition. This also applies to a
task that replaces a failed one. An update also waits until the updates of the dependencies have
ended or are paused. The conditions are:

  started    a task of the dependency is starting or running, or has completed; or the dependency
             has run before, and now waits for the absent node with its volumes
  healthy    a task runs, and is healthy if it has a health check
  completed  the job is done; for other services: all tasks of the current spec have ended
             successfully

A replicated service with 0 replicas meets each condition, as with `docker compose up`. A stopped
service meets all but `completed`: nothing may start without its migration.

A sidecar waits here only for the start of its owner, which may not get any further without it. Its
node waits for the health check.

`completed` is a condition for a spec, and not for each task: a spec that has met it once keeps
starting tasks, whatever becomes of a later migration. While an update waits for it, new tasks get
the spec from before the update.
"""

import dataclasses
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from common.errors import Invalid
from common.model.base import Version
from common.model.extension_labels import BACKUP_OF, RUN_OF, SCHEDULE
from common.model.node import Availability, Node
from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskState, stack_from_labels
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.control.chunked_iteration import by_age
from manager.orchestrator import front_trials, job_time_limit, unavailable_nodes, update, way_back
from manager.orchestrator.reconcile_state import (
    has_completed,
    has_exited,
    node_is_down,
    node_is_drained,
    should_run,
    slot_key,
)
from manager.queries import sidecars, visibility
from manager.specs import defaults, extensions, revisions
from manager.specs.extensions import Dependency
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.store import View


@dataclasses.dataclass(frozen=True, slots=True)
class WaitReasons:
    """The reasons why the tasks and the update of a service wait, as texts for the user.

    An empty text means that there is no need to wait.
    """

    tasks: str = ""
    update: str = ""
    holds_spec: bool = False  # True: new tasks get the spec from before the update
    tasks_reason: Reason = Reason.NONE
    update_reason: Reason = Reason.NONE


NOTHING = WaitReasons()
# Of several reasons, the first of these counts.
_PRECEDENCE = (
    Reason.BACKUP_HOOK,
    Reason.DEPENDENCY_MISSING,
    Reason.DEPENDENCY_INCOMPLETE,
    Reason.DEPENDENCY,
)
_MOST_NAMES = 12  # of a cycle, in its error message


def dependency_names(spec: ServiceSpec) -> list[str]:
    """Return the lower-case names of all services that the dependencies of `spec` may refer to."""
    return [
        name
        for dep in extensions.parse_stored(spec).depends_on
        for name in extensions.candidate_service_names(spec, dep.name)
    ]


def wait_reasons(view: View, service: Service) -> WaitReasons:
    """Return the reasons why the tasks and the update of `service` have to wait now."""
    move = service.volume_move
    # If only one slot moves, the scheduler holds back its task.
    if move is not None and move.blocks_tasks and not move.is_of_one_slot:
        text, code = move.waiting_reason, Reason.VOLUME_MOVING
        return WaitReasons(text, text, tasks_reason=code, update_reason=code)
    tasks, updates, holds_spec = [], [], False
    settings = extensions.parse_stored(service.spec)
    if settings.backup_of and settings.before_backup and not has_backup_hook_succeeded(service):
        run = service.prepared_run
        why = f": {run.error}" if run is not None and run.error else ""
        text = f"the command that runs before the backup, in service {settings.backup_of}{why}"
        tasks.append(Cause(Reason.BACKUP_HOOK, text))
    for dep in settings.depends_on:
        found = _find_dependency(view, service.spec, dep)
        if found is None:
            text = f"service {dep.name}, which does not exist"
            tasks.append(Cause(Reason.DEPENDENCY_MISSING, text))
        elif not _is_met(view, found, dep):
            text = f"service {dep.name} ({dep.condition})"
            if found.stopped_at is not None:
                text += ", which is stopped"
            if dep.condition != "completed":
                tasks.append(Cause(Reason.DEPENDENCY, text))
            elif _has_passed(view, service, found):
                continue
            elif _has_way_back(view, service):
                updates.append(Cause(Reason.DEPENDENCY_INCOMPLETE, text))
                holds_spec = True
            else:
                tasks.append(Cause(Reason.DEPENDENCY_INCOMPLETE, text))
        elif _awaits_update(view, service, dep, found):
            # First tasks that are still waiting should not start on what is being replaced.
            own = view.find(Task, service_id=service.id)
            is_new = bool(own) and all(task.waits_for for task in own)
            is_new |= dep.is_owner and _runs_with_release(service)
            text = f"the update of service {dep.name}"
            (tasks if is_new else updates).append(Cause(Reason.DEPENDENCY, text))
    for dep, _ in _unmet_behind_jobs(view, service):
        tasks.append(Cause(Reason.DEPENDENCY, f"service {dep.name} ({dep.condition})"))
    if not tasks and not updates:
        return NOTHING
    of_tasks, of_update = _combine(tasks), _combine([*tasks, *updates])
    return WaitReasons(of_tasks.text, of_update.text, holds_spec, of_tasks.reason, of_update.reason)


def _unmet_behind_jobs(view: View, service: Service) -> Iterator[tuple[Dependency, Service]]:
    """Yield what a service awaits after `stack start`, because the jobs that it needs depend on it.

    A migration that is done does not run again, so it no longer holds an app back for its database.
    """
    seen = {service.id}
    queue = [service]
    while queue:
        current = queue.pop(0)
        for dep in extensions.parse_stored(current.spec).depends_on:
            other = _find(view, current.spec, dep.name)
            if other is None or other.id in seen:
                continue
            if other.spec.mode.is_job:
                seen.add(other.id)
                queue.append(other)
            elif current is not service and not _is_met(view, other, dep):
                if not _has_been_stopped(view, service):
                    return
                yield dep, other


def _has_been_stopped(view: View, service: Service) -> bool:
    """Whether no task of `service` was let through since `stack stop`."""
    started = [task for task in view.find(Task, service_id=service.id) if not task.waits_for]
    return bool(started) and max(started, key=by_age).was_stopped


def blocking_services(view: View, service: Service) -> list[Service]:
    """Return the services that `service` waits for, directly or through others."""
    found: dict[str, Service] = {}
    queue = [service]
    while queue:
        spec = queue.pop().spec
        for dep in extensions.parse_stored(spec).depends_on:
            other = _find(view, spec, dep.name)
            if other is not None and other.id not in found and not _is_met(view, other, dep):
                found[other.id] = other
                queue.append(other)
    return list(found.values())


def dependents(view: View, service: Service) -> list[Service]:
    """Return the services that depend directly on `service`."""
    name = service.spec.name.lower()
    return [one for one in view.find(Service, awaits=name) if name in dependency_names(one.spec)]


def runs_to_completion(view: View, service: Service) -> bool:
    """Whether `service` is a job, or a command whose end others await, such as a migration."""
    if service.spec.mode.is_job:
        return True
    name = service.spec.name.lower()
    return defaults.service_restart_rules(service.spec).condition != "any" and any(
        dep.condition == "completed"
        and name in extensions.candidate_service_names(other.spec, dep.name)
        for other in view.find(Service, awaits=name)
        for dep in extensions.parse_stored(other.spec).depends_on
    )


def _has_passed(view: View, service: Service, dependency: Service) -> bool:
    """Whether the current spec of `service` need not wait for the completion of `dependency`."""
    if update.is_rolling_back(service):
        return True
    tasks = view.find(Task, service_id=service.id)
    if not tasks:  # as after scaling to 0: a later run of the dependency is not for this spec
        revision, status = revisions.current_revision(dependency), dependency.job_status
        changed_at = (status.last_execution if status is not None else None) or revision.at
        is_later = revisions.since_last_change(service)[0].at < changed_at
        return is_later and (revision.number > 1 or bool(status and status.job_iteration.index))
    # A forced restart, a move to another node, and a new version of a secret keep the code.
    template = revisions.comparable_task_spec(service.spec.task_template)
    wanted = replace(service, spec=replace(service.spec, task_template=template))
    return any(
        not is_task_outdated(wanted, _unversioned(task), view.get(Node, task.node_id))
        for task in tasks
        if not task.waits_for
    )


def _unversioned(task: Task) -> Task:
    return replace(task, spec=revisions.comparable_task_spec(task.spec), leaving=False)


def _has_way_back(view: View, service: Service) -> bool:
    """Whether tasks have started with an earlier spec of `service`, and others could do so."""
    if service.spec.mode.is_job or way_back.with_previous_spec(service, view) is None:
        return False
    if _has_been_stopped(view, service):  # it has no old tasks to keep up
        return False
    return any(not task.waits_for for task in view.find(Task, service_id=service.id))


def find_unmet(view: View, service: Service) -> Iterator[tuple[Dependency, Service | None]]:
    """Yield the dependencies that hold up tasks or an update of `service`, with their services."""
    for dep in extensions.parse_stored(service.spec).depends_on:
        found = _find_dependency(view, service.spec, dep)
        if found is None:
            yield dep, None
        elif not _is_met(view, found, dep):
            if dep.condition != "completed" or not _has_passed(view, service, found):
                yield dep, found
        elif _awaits_update(view, service, dep, found):
            yield dep, found
    yield from _unmet_behind_jobs(view, service)


def has_backup_hook_succeeded(job: Service) -> bool:
    """Whether the command before the current run of this backup job has succeeded."""
    run, status = job.prepared_run, job.job_status
    wanted = status.job_iteration.index if status is not None else 0
    return run is not None and run.index == wanted and not run.error


def check_no_cycles(view: View, services: Iterable[Service]) -> None:
    """Raise Invalid if one of `services` is part of a cycle. They count instead of stored ones.

    Each service is visited once, however many depend on it. This is Tarjan's search for strongly
    connected components, because a cycle among other services must not hide one of these.
    """
    own = {service.id: service for service in services}
    order: dict[str, int] = {}
    low: dict[str, int] = {}  # only of services whose component is still open, oldest first
    stack: list[tuple[Service, Iterator[Service]]] = []

    def enter(service: Service) -> None:
        order[service.id] = low[service.id] = len(order)
        stack.append((service, _needed(view, own, service)))

    for start in own.values():
        if start.id not in order:
            enter(start)
        while stack:
            current, left = stack[-1]
            found = next(left, None)
            if found is None:
                stack.pop()
                if low[current.id] == order[current.id]:
                    while low.popitem()[0] != current.id:
                        pass
                    continue
                found, current = current, stack[-1][0]
            if found.id not in order:
                enter(found)
            elif found.id in low:
                # `found` leads back to `current`, so both are in a cycle.
                if member := own.get(found.id) or own.get(current.id):
                    raise _cycle_error(view, own, member)
                low[current.id] = min(low[current.id], low[found.id])


def _needed(view: View, own: Mapping[str, Service], service: Service) -> Iterator[Service]:
    for dep in extensions.parse_stored(service.spec).depends_on:
        if (found := _find(view, service.spec, dep.name)) is not None:
            yield own.get(found.id, found)


def _cycle_error(view: View, own: Mapping[str, Service], start: Service) -> Invalid:
    """Return the error for the shortest cycle through `start`."""
    before: dict[str, Service] = {}
    queue = deque([start])
    while start.id not in before:
        current = queue.popleft()
        for found in _needed(view, own, current):
            if found.id not in before:
                before[found.id] = current
                queue.append(found)
    path = [start, before[start.id]]
    while path[-1].id != start.id:
        path.append(before[path[-1].id])
    shown = [visibility.visible_name(service) for service in reversed(path)]
    if len(shown) > _MOST_NAMES:
        shown[_MOST_NAMES - 2 : -2] = ["…"]
    return Invalid(
        f"depends_on: {' -> '.join(shown)} is a cycle, so that none of these services would ever "
        "start; remove one of the dependencies"
    )


def _awaits_update(view: View, service: Service, dep: Dependency, other: Service) -> bool:
    if dep.is_owner:
        # The owner's update may need its sidecars. A job only avoids a task that is about to end.
        task = sidecars.network_task(view, other) if service.spec.mode.is_job else None
        if task is None or not is_task_outdated(other, task, view.get(Node, task.node_id)):
            return False
    if _is_up_to_date(view, other):
        return False
    return service.spec.mode.is_job or not front_trials.is_held_back(view, other)


def _runs_with_release(job: Service) -> bool:
    """Whether deployments start `job`. Other jobs have to run during a stuck update, too."""
    return job.spec.labels.keys().isdisjoint((RUN_OF, SCHEDULE, BACKUP_OF))


def _find_dependency(view: View, spec: ServiceSpec, dep: Dependency) -> Service | None:
    if not dep.is_owner:
        return _find(view, spec, dep.name)
    return sidecars.find_owner(view, stack_from_labels(spec.labels, spec.task_template), dep.name)


def _find(view: View, spec: ServiceSpec, name: str) -> Service | None:
    for candidate in extensions.candidate_service_names(spec, name):
        for found in view.find(Service, name=candidate):
            return found
    return None


def _combine(causes: list[Cause]) -> Cause:
    if not causes:
        return NO_CAUSE
    reason = min((cause.reason for cause in causes), key=_PRECEDENCE.index)
    return Cause(reason, "waits for " + ", ".join(dict.fromkeys(cause.text for cause in causes)))


def _is_met(view: View, service: Service, dep: Dependency) -> bool:
    if dep.is_owner:
        return sidecars.network_task(view, service) is not None
    if service.spec.mode.name == "replicated" and defaults.replicas(service.spec) == 0:
        return True
    if service.stopped_at is not None and dep.condition != "completed":
        return True
    tasks = view.find(Task, service_id=service.id)
    match dep.condition:
        case "started":
            has_started = any(_has_started(view, task) for task in tasks)
            return has_started or unavailable_nodes.awaited_volume_node(view, service) is not None
        case "healthy":
            return any(_runs(view, task) for task in tasks)
        case _ if service.spec.mode.global_job is not None:
            return has_completed_all_tasks(service, (t for t in tasks if not _was_evicted(view, t)))
        case _ if service.spec.mode.is_job:
            return has_completed_all_tasks(service, tasks)
        case _:
            own = (t for t in tasks if not is_task_outdated(service, t, view.get(Node, t.node_id)))
            return has_completed_all_tasks(service, own)


def _was_evicted(view: View, task: Task) -> bool:
    if should_run(task) or has_exited(task) or job_time_limit.was_aborted(task):
        return False
    return node_is_drained(view.get(Node, task.node_id))


def _has_started(view: View, task: Task) -> bool:
    if task.status.state is TaskState.COMPLETE:
        # A command that is not restarted will never be seen running again.
        return has_completed(task) or defaults.restart_rules(task.spec).condition != "any"
    return (
        should_run(task)
        and TaskState.STARTING <= task.status.state <= TaskState.RUNNING
        and not node_is_down(view.get(Node, task.node_id))
    )


def _runs(view: View, task: Task) -> bool:
    return task.status.is_up and should_run(task) and not node_is_down(view.get(Node, task.node_id))


def has_completed_all_tasks(service: Service, tasks: Iterable[Task]) -> bool:
    """Whether all work of `service` is done: the last task of each slot ended successfully."""
    if service.run_skipped:
        return True
    run = service.job_status.job_iteration if service.job_status is not None else None
    latest: dict[int | str, Task] = {}
    for task in sorted(tasks, key=by_age):
        if _is_of(run, task):
            latest[slot_key(task)] = task
    done = sum(task.status.state is TaskState.COMPLETE for task in latest.values())
    mode = service.spec.mode
    if mode.replicated_job is not None:
        return done >= (mode.replicated_job.total_completions or 0)
    if mode.name == "replicated":
        return done >= max(defaults.replicas(service.spec), 1)
    return done == len(latest) > 0


def _is_of(run: Version | None, task: Task) -> bool:
    return task.job_iteration == run


def _is_up_to_date(view: View, service: Service) -> bool:
    """Whether `service` needs no update and none is in progress.

    The result is always True for jobs, and while an update is paused.
    """
    if service.spec.mode.is_job:
        return True
    if update.is_in_progress(service):
        return False
    if update.is_paused(service):
        return True
    return not any(
        should_run(task) and is_task_outdated(service, task, view.get(Node, task.node_id))
        for task in view.find(Task, service_id=service.id)
        if not _is_skipped(view, task)
    )


def _is_skipped(view: View, task: Task) -> bool:
    """Whether updates leave out `task`: its node is down, or it is bound to a paused one."""
    if (node := view.get(Node, task.node_id)) is None:
        return False
    return node_is_down(node) or (not task.slot and node.spec.availability is Availability.PAUSE)
