"""Says whether one service runs as its spec says, in one state of the store. Does no I/O.

Only tasks with the current spec count, and of a job only those of its current run. So no task of an
earlier deployment can answer for this one.
"""

import dataclasses
import datetime as dt
import enum
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.health import health_rules
from common.model.deployment import DeploymentStep
from common.model.extension_labels import STACK
from common.model.node import Availability, Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskSpec, TaskState
from common.readiness_verdict import VerdictState
from common.reason_codes import UPDATE_HELD, Reason
from manager.control.chunked_iteration import by_age
from manager.orchestrator import (
    dependencies,
    job_time_limit,
    node_waits,
    task_watch,
    tight_updates,
    unavailable_nodes,
    update,
)
from manager.orchestrator.global_services import accepts_new_task
from manager.orchestrator.reconcile_state import (
    TaskPlan,
    has_completed,
    has_exited,
    node_is_down,
    node_is_drained,
    should_run,
    slot_key,
    unexpired_deadline,
)
from manager.queries import group_majority
from manager.queries.nodes import hostname_or_id, placement_blocker
from manager.specs import defaults, extensions, revisions
from manager.specs.long_running_services import must_keep_running
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View
from manager.verdicts import crash_loops, last_writes, outside_causes, successors, timeouts
from manager.volume_rules import homes, records

_CRASH_WATCH = dt.timedelta(seconds=30)  # a slower crash loop is not waited out
_BOOTING = "still booting, as its CPU use shows"
_NOW_ENDS = (
    "its command has ended with exit code 0, but the one before it kept running; if that is "
    "intended, deploy again, and otherwise roll back"
)
NO_NODE = "no node is available that matches the service's constraints"


class ProgressState(enum.Enum):
    WAITING = enum.auto()
    BLOCKED = enum.auto()  # a task that it needs is not even created
    RECOVERED = enum.auto()  # its update is paused by a crash that has been outlived
    LIVE = enum.auto()  # all its tasks run with the new spec, but they are still watched
    READY = enum.auto()
    UNVERIFIED = enum.auto()  # waiting will not show whether it works
    FAILED = enum.auto()
    OVERTAKEN = enum.auto()  # somebody else has changed it


_VERDICTS = {
    ProgressState.READY: VerdictState.READY,
    ProgressState.UNVERIFIED: VerdictState.UNVERIFIED,
    ProgressState.FAILED: VerdictState.FAILED,
    ProgressState.OVERTAKEN: VerdictState.FAILED,
}


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceProgress:
    """The state of one service, and the `text` that a waiting command shows for it."""

    text: str
    state: ProgressState = ProgressState.WAITING
    reason: str = ""  # why it is in this state, if that is worth telling
    task: Task | None = None  # the one that shows the failure
    service: Service | None = None
    tasks: Sequence[Task] = ()  # those that count
    since: dt.datetime | None = None  # earlier failures do not count
    awaited: Sequence["ServiceProgress"] = ()  # the services that hold it up

    @property
    def verdict(self) -> VerdictState:
        return _VERDICTS.get(self.state, VerdictState.WAITING)

    @property
    def is_ready(self) -> bool:
        """Whether it has not failed, and nothing is left to wait for."""
        return self.state in (ProgressState.READY, ProgressState.UNVERIFIED)

    def with_state(self, state: ProgressState, reason: str = "") -> "ServiceProgress":
        return dataclasses.replace(self, state=state, reason=reason)


# It names no service, so that no routes or ports are tried.
_STOPPED = ServiceProgress("stopped", ProgressState.READY)


def evaluate_deploy_step(
    view: View, step: DeploymentStep, now: dt.datetime, *, has_ended: bool = False
) -> ServiceProgress:
    """`has_ended`: the deployment is over, so restarts and new secrets no longer overtake it."""
    service = next(iter(view.find(Service, name=step.name)), None)
    if (service.id if service is not None else "") != step.service_id:
        what = "removed" if step.service_id else "created"
        return ServiceProgress(
            what, ProgressState.OVERTAKEN, f"service {step.name} was {what} meanwhile"
        )
    if service is not None:
        since = (
            revisions.since_last_change(service)
            if has_ended
            else [revisions.current_revision(service)]
        )
        if all(one.number != step.revision for one in since):
            if since[0].cause == revisions.FAILED_UPDATE and step.applied_at is not None:
                return evaluate_rollback(view, service, step.applied_at)
            by = f" by {since[0].by}" if since[0].by else ""
            return ServiceProgress(
                "changed", ProgressState.OVERTAKEN, f"service {step.name} was changed meanwhile{by}"
            )
    if service is None or step.is_pending:
        return ServiceProgress(f"waits for {', '.join(step.awaits)}")
    if service.stopped_at is not None:
        return _STOPPED
    if service.spec.mode.is_job and not step.is_one_time:
        return ServiceProgress(describe_idle_job(service), ProgressState.READY)
    found = evaluate_service(view, service, now, since=step.applied_at)
    if not has_ended and _is_still_crashing(step, found, now):
        return _unchanged_but(found, "its tasks keep failing, as they did before")
    if not has_ended and successors.is_paused_by_single_crashes(service, found.tasks):
        return _second_attempt(found, service, now)
    if not has_ended and _no_longer_keeps_running(view, step, found):
        return found.with_state(ProgressState.UNVERIFIED, _NOW_ENDS)
    if found.verdict is not VerdictState.WAITING:
        return found
    cause = _absent_home(view, service, "it")
    if not cause:
        return found
    if step.is_changed or step.is_one_time or update.is_in_progress(service):
        # Its own tasks name their home, but not that of a dependency.
        is_own = unavailable_nodes.awaited_volume_node(view, service) is not None
        return found if is_own else found.with_state(ProgressState.BLOCKED, cause)
    # The deployment has no part in this, and a rollback would not help.
    unchanged = _unchanged_but(found, cause)
    return unchanged.with_state(ProgressState.READY) if _group_works(view, service) else unchanged


def _group_works(view: View, service: Service) -> bool:
    """Whether `service` is in a group whose majority stands in for the members that are away."""
    state = group_majority.read_state(view, service)
    return state is not None and state.has_majority


def _is_still_crashing(step: DeploymentStep, progress: ServiceProgress, now: dt.datetime) -> bool:
    """An old crash loop gets some time, because the deployment may have mended its cause."""
    if not step.was_crashing or step.applied_at is None or progress.state is ProgressState.READY:
        return False
    return (now - step.applied_at).total_seconds() >= timeouts.CRASHING_S


def _no_longer_keeps_running(view: View, step: DeploymentStep, progress: ServiceProgress) -> bool:
    """Whether a new task has ended for good, where the earlier one ran until it was stopped.

    That may be a worker which has lost its loop, or a setup step which has become quicker.
    """
    if progress.state is not ProgressState.READY or step.applied_at is None or step.is_one_time:
        return False
    ended = tasks_not_restarted(progress.tasks)
    emptied = {slot_key(task) for task in ended if task.created_at >= step.applied_at}
    if not emptied:
        return False
    tasks = sorted(view.find(Task, service_id=step.service_id), key=by_age)
    earlier = {slot_key(task): task for task in tasks if task.created_at < step.applied_at}
    return any(task_watch.has_kept_running(earlier[key]) for key in emptied & earlier.keys())


def _second_attempt(paused: ServiceProgress, service: Service, now: dt.datetime) -> ServiceProgress:
    """Return the progress of an update that goes on if its crashed tasks are outlived."""
    for succession in successors.unproven(service, paused.tasks, paused.since or now, now):
        reason = _outliving(succession)
        waiting = paused.with_state(ProgressState.WAITING, reason)
        return dataclasses.replace(waiting, text=f"{paused.text}: {reason}")
    return paused.with_state(ProgressState.RECOVERED)


def _outliving(succession: successors.Succession) -> str:
    return f"{task_status_reason(succession.crashed)}; watching whether the next task runs longer"


def _unchanged_but(progress: ServiceProgress, cause: str) -> ServiceProgress:
    unverified = progress.with_state(ProgressState.UNVERIFIED, cause)
    return dataclasses.replace(unverified, text=f"unchanged, but {cause}")


def _absent_home(view: View, service: Service, own_name: str) -> str:
    """Say that `service`, or one that it waits for, lacks the node with its volumes; or ""."""
    away = filter(node_is_drained, view.all(Node))
    if not any(records.has_any_on_node(view, node.id) for node in away):
        return ""  # a look would otherwise walk the ancestors of each service
    for one in (service, *dependencies.blocking_services(view, service)):
        in_stack = one.spec.labels.get(STACK) == service.spec.labels.get(STACK)
        if (
            in_stack
            and one.stopped_at is None
            and defaults.replicas(one.spec)
            and (node := unavailable_nodes.awaited_volume_node(view, one))
        ):
            why = placement_blocker(view, node.id, TaskSpec())
            name = own_name if one is service else one.spec.name
            return f"{name} is down: its volume is on node {hostname_or_id(node)}, which {why}"
    return ""


def evaluate_rollback(view: View, service: Service, since: dt.datetime) -> ServiceProgress:
    tasks = view.find(Task, service_id=service.id)
    task = _find_failing_task(
        [t for t in tasks if t.created_at >= since and _is_old(view, service, t)]
    )
    why = f": {task_status_reason(task)}" if task is not None else ""
    why += _stop_first_hint(task, tasks)
    tight = (t for t in tasks if t.stops_first and t.status.state is not TaskState.REJECTED)
    if any(t.created_at >= since and _is_old(view, service, t) for t in tight):
        why += f"; {tight_updates.STOPPED_FIRST}"
    failure = f"its update has failed, and ends with a rollback{why}"
    return ServiceProgress("rolled back", ProgressState.FAILED, failure, task)


def _stop_first_hint(failed: Task | None, tasks: Sequence[Task]) -> str:
    if failed is None or not tight_updates.is_crowded_out(failed, tasks):
        return ""
    return (
        f"; {tight_updates.KILLED_BESIDE}. If it fits alone, let the old one stop first, which "
        f"interrupts it briefly: {tight_updates.STOP_FIRST_SETTING}"
    )


def describe_idle_job(service: Service) -> str:
    schedule = extensions.parse_stored(service.spec).schedule
    if schedule is None:
        return "is not run"
    # After a change, the scheduler needs a moment to store the time.
    stored = service.job_status.next_execution if service.job_status is not None else None
    next_run = stored or schedule.cron.next_after(service.updated_at)
    if next_run is None:
        return "scheduled"
    return f"scheduled: next run at {next_run:%Y-%m-%dT%H:%M:%SZ}"


def evaluate_service(
    view: View,
    service: Service,
    now: dt.datetime | None,
    since: dt.datetime | None = None,
    *,
    is_restart: bool = False,
) -> ServiceProgress:
    """Return whether `service` runs as its spec says, or has done its job.

    Tasks that were closed and replaced before `since` are history. Without `now`, tasks need not
    have stayed up for a while. `is_restart`: nobody has changed the spec, so after an update that
    was paused earlier, tasks with the old spec count, too.
    """
    if service.stopped_at is not None:
        return _STOPPED
    everything = view.find(Task, service_id=service.id)
    loop = crash_loops.find(service, everything, now) if now is not None else None
    if loop is not None and outside_causes.has_lost_its_cause(view, service, loop):
        loop = None
    if since is not None:
        last = {slot_key(task): task.id for task in everything}
        everything = [
            task
            for task in everything
            if should_run(task) or task.updated_at >= since or last[slot_key(task)] == task.id
        ]
    if (status := service.job_status) is not None:
        tasks = [task for task in everything if task.job_iteration == status.job_iteration]
        found = _evaluate_job(view, service, tasks)
    else:
        takes_old = is_restart and update.is_paused(service)
        tasks = [task for task in everything if takes_old or not _is_old(view, service, task)]
        if service.spec.mode.global_ is not None:  # a drained or lost node keeps its last task
            places = _places(view, service, everything)
            tasks = [task for task in tasks if task.node_id in places]
        judged = replace(service, update_status=None) if takes_old else service
        found = _evaluate_long_running(view, judged, tasks, everything, now)
        if since is not None and now is not None:
            found = _unless_crashed(found, service, tasks, since, now)
        if takes_old and found.is_ready:
            state = "is stopped, and" if is_scaled_to_zero(service) else "runs, but"
            found = found.with_state(
                ProgressState.UNVERIFIED, f"it {state} its update is still paused"
            )
    if found.is_ready and loop is not None and now is not None:
        text = f"its tasks keep failing: {task_status_reason(loop.tasks[-2])}"
        found = ServiceProgress(text, reason=text)
        if loop.ends_at - now > _CRASH_WATCH:
            found = found.with_state(ProgressState.UNVERIFIED, text)
    if since is not None and any(task.stops_first and task.created_at >= since for task in tasks):
        found = dataclasses.replace(found, text=f"{found.text} ({tight_updates.STOPS_FIRST})")
    return dataclasses.replace(found, service=service, tasks=tasks, since=since)


def _unless_crashed(
    progress: ServiceProgress,
    service: Service,
    tasks: Sequence[Task],
    since: dt.datetime,
    now: dt.datetime,
) -> ServiceProgress:
    """Return `progress`, unless the service runs only because a crashed task was replaced."""
    if not (progress.is_ready or progress.state is ProgressState.LIVE):
        return progress
    for succession in successors.unproven(service, tasks, since, now):
        if not succession.successor.status.is_up:
            continue
        ran_s = succession.crashed.status.ran_s
        if ran_s <= successors.RAN_MAX_S:
            reason = _outliving(succession)
            return ServiceProgress(f"a task has crashed: {reason}", ProgressState.LIVE, reason)
        if progress.is_ready:
            reason = task_status_reason(succession.crashed)
            doubt = f"a task crashed after {ran_s / 60:.0f} minutes, and may do so again: {reason}"
            progress = ServiceProgress(doubt, ProgressState.UNVERIFIED, doubt)
    return progress


def is_scaled_to_zero(service: Service) -> bool:
    return service.spec.mode.name == "replicated" and not defaults.replicas(service.spec)


def _evaluate_job(view: View, service: Service, tasks: Sequence[Task]) -> ServiceProgress:
    if service.run_skipped:
        return ServiceProgress("is not run", ProgressState.READY)
    job = service.spec.mode.replicated_job
    total = len(_places(view, service, tasks)) if job is None else job.total_completions or 0
    done = sum(map(has_completed, tasks))
    text = f"{done} of {total} tasks completed"
    if done >= total and (tasks or job is not None):
        return ServiceProgress(f"{text}: job done", ProgressState.READY)
    if ended := tasks_not_restarted(tasks):
        return ServiceProgress(
            f"{text}: failed", ProgressState.FAILED, task_status_reason(ended[-1]), ended[-1]
        )
    return _waiting(text, _task_error(tasks))


def _evaluate_long_running(
    view: View,
    service: Service,
    tasks: Sequence[Task],
    everything: Sequence[Task],
    now: dt.datetime | None,
) -> ServiceProgress:
    spec, status = service.spec, service.update_status
    is_global = spec.mode.global_ is not None
    wanted = len(_places(view, service, everything)) if is_global else defaults.replicas(spec)
    running = [task for task in tasks if _runs(view, task)]
    serving = sum(_runs(view, task) for task in everything)
    text = f"{len(running)} of {wanted} tasks running"
    if serving > len(running):
        text = f"{len(running)} of {wanted} updated, {serving} running"
    if status is not None and update.is_paused(service):
        since = status.started_at or service.updated_at
        task = _find_failing_task([task for task in tasks if task.created_at >= since])
        what = "update" if status.state == "paused" else "rollback"
        failure = status.message or f"its {what} is paused"  # the message says so itself
        if task is not None and has_exited(task):
            failure = f"its {what} is paused: {task_status_reason(task)}"
            failure += _stop_first_hint(task, everything)
        return ServiceProgress(text, ProgressState.FAILED, failure, task)
    if stuck := _with_reason(tasks, Reason.NEVER_HEALTHY):
        wait = "if it is still at work, deploy again once it is healthy"
        failure = "; ".join((stuck.status.err, wait, *health_rules.compose_remedies(stuck)))
        return ServiceProgress(text, ProgressState.FAILED, failure, stuck)
    if failing := _with_reason(tasks, Reason.FAILING_CHECK):
        return _waiting(text, failing.status.err)
    if status is not None and update.is_in_progress(service):
        if _is_making_room(tasks, everything):
            return ServiceProgress(text)
        waiting = _waiting(text, update_wait_reason(service) or _task_error(tasks))
        if not len(running) == serving == wanted:
            return waiting
        if _with_reason(running, Reason.BOOTING):
            return ServiceProgress(f"{waiting.text}: {_BOOTING}", ProgressState.LIVE, _BOOTING)
        return waiting.with_state(ProgressState.LIVE, waiting.reason)
    ended = tasks_not_restarted(tasks)
    if bad := [task for task in ended if is_exit_a_failure(service, task)]:
        return ServiceProgress(text, ProgressState.FAILED, describe_last_exit(bad[-1]), bad[-1])
    if is_global and not wanted:
        return _waiting(text, NO_NODE)
    if is_global and (blocked := _kept_by_pause(view, service, everything)):
        return ServiceProgress(f"{text}: {blocked}", ProgressState.BLOCKED, blocked)
    excused = _excused(view, service, tasks) if 0 < len(running) < wanted and not is_global else 0
    if len(running) + len(ended) + excused != wanted or serving > len(running):
        return _waiting(text, _task_error(tasks))
    if not is_global and _may_keep_idle_slot(view, service, tasks):
        return _waiting(text, _task_error(tasks))
    watched = _watched(service, running, everything, now) if now is not None else []
    if _with_reason(watched, Reason.BOOTING):
        return ServiceProgress(f"{text}: {_BOOTING}", ProgressState.LIVE, _BOOTING)
    if watched:
        text = f"{text}; waiting {task_watch.STABLE.seconds} s to see that they stay up"
        return ServiceProgress(text, ProgressState.LIVE)
    if now is not None and last_writes.are_awaited(everything, now):
        text = f"{text}; waiting for the old task to stop, as it may save files"
        return ServiceProgress(text, ProgressState.LIVE)
    if excused:
        text = f"{text}, {excused} waiting for a node that is away"
        text += _loss_grace_hint(view, service, len(running))
        doubt = _missing_files(view, service, tasks)
        if doubt and not _group_works(view, service):
            return ServiceProgress(text, ProgressState.UNVERIFIED, doubt)
        return ServiceProgress(text, ProgressState.READY)
    if ended:
        return ServiceProgress(f"{text}, {len(ended)} completed", ProgressState.READY)
    return ServiceProgress(f"{text}: converged", ProgressState.READY)


def _watched(
    service: Service, running: Sequence[Task], everything: Sequence[Task], now: dt.datetime
) -> list[Task]:
    """Return the tasks without a health check that have yet to show that they stay up."""
    if _has_check(service):
        return []
    unchecked = [task for task in running if not _is_healthy(task)]
    if any(task_watch.has_proved_its_spec(task, now) for task in unchecked):
        # Replicas are added when there is much work, which would look like a long boot.
        return [
            task
            for task in unchecked
            if unexpired_deadline(now, task_watch.running_since(task), task_watch.STABLE)
        ]
    slots = TaskPlan(everything).slots()
    return [
        task
        for task in unchecked
        if task_watch.watch_end(service, task, slots[slot_key(task)].tasks, task_watch.STABLE, now)
    ]


def describe_last_exit(task: Task) -> str:
    return f"a task ended and will not be restarted: {task_status_reason(task)}"


def _with_reason(tasks: Sequence[Task], reason: Reason) -> Task | None:
    """Return a task that should run, and whose node reports `reason`."""
    return next((task for task in tasks if should_run(task) and task.status.reason is reason), None)


def ignored_check_warnings(view: View, names: Iterable[str]) -> list[str]:
    """Return one note for all of these services that run without their image's check."""
    workers = [
        name
        for name in names
        for service in view.find(Service, name=name)
        if _with_reason(view.find(Task, service_id=service.id), Reason.CHECK_IGNORED)
    ]
    if not workers:
        return []
    return [
        f"{', '.join(workers)}: the image's health check is ignored until it passes, because the "
        f"service has its own command and no port; write a check, or `{health_rules.DISABLE}`"
    ]


def _is_making_room(tasks: Sequence[Task], everything: Sequence[Task]) -> bool:
    """Whether a new task lacks a node only until the old one of its slot has stopped."""
    old = {slot_key(task): task for task in everything if task.status.state is TaskState.RUNNING}
    return any(
        task.status.reason in (Reason.NO_ROOM, Reason.NO_ROOM_FOR_TWO, Reason.PREDECESSOR_STOPPING)
        and (task.desired_state is TaskState.READY or not should_run(old[slot_key(task)]))
        for task in filter(should_run, tasks)
        if task.status.state is TaskState.PENDING and slot_key(task) in old
    )


def _missing_files(view: View, service: Service, tasks: Sequence[Task]) -> str:
    """Say which replica waits for its own files, or return "". No other one can stand in for it."""
    for task in filter(should_run, tasks):
        if not task.status.state.has_node and any(
            at.node_id or at.doubt for at in homes.locate_all(view, service, task.slot, task.spec)
        ):
            return f"replica {task.slot} does not run: {task_status_reason(task)}"
    return ""


def _excused(view: View, service: Service, tasks: Sequence[Task]) -> int:
    """Count the replicas that do not run only because a node is away."""
    nodes = unavailable_nodes.eligible_if_available(view, service.spec)
    held = unavailable_nodes.held_by_loss_grace(view, service)
    if not (nodes or held):
        return 0
    down = {node.id for node in nodes if node_is_down(node)}
    slots = {
        task.slot
        for task in filter(should_run, tasks)
        if task.node_id in down or (task.status.state is TaskState.PENDING and task.status.err)
        if task.status.reason is not Reason.VOLUME_MOVING
    } | held.keys()
    room = sum(unavailable_nodes.max_tasks_on_node(node, service.spec) for node in nodes)
    # A loss grace also holds a replica whose new spec rules out its node, and fits on the others.
    capacity = unavailable_nodes.remaining_capacity(view, service)
    movable = sum(capacity(slot) >= defaults.replicas(service.spec) for slot in held)
    return max(min(len(slots), room), movable)


def _loss_grace_hint(view: View, service: Service, running: int) -> str:
    capacity = unavailable_nodes.remaining_capacity(view, service)
    for slot, node in unavailable_nodes.held_by_loss_grace(view, service).items():
        if capacity(slot) > running:
            return f"; {node_waits.loss_grace_remedy(hostname_or_id(node))}"
    return ""


def absent_node_warnings(view: View, names: Iterable[str]) -> list[str]:
    """Name the nodes that are down, and other absent ones that these services lack."""
    short: dict[str, list[str]] = {node.id: [] for node in view.all(Node) if node_is_down(node)}
    outages = set()
    for service in (one for name in names for one in view.find(Service, name=name)):
        if service.stopped_at is not None:
            continue
        if cause := _absent_home(view, service, service.spec.name):
            outages.add(f"{cause}; see: shoal why")
            continue
        nodes, mode = unavailable_nodes.eligible_if_available(view, service.spec), service.spec.mode
        tasks = view.find(Task, service_id=service.id) if nodes else []
        if mode.global_ is not None or (not mode.is_job and _excused(view, service, tasks)):
            busy = {task.node_id for task in tasks if _runs(view, task)}
            for node in (one for one in nodes if one.id not in busy):
                short.setdefault(node.id, []).append(service.spec.name)
    return sorted(
        f"node {hostname_or_id(node)} {placement_blocker(view, id, TaskSpec())}"
        + (f", so {', '.join(sorted(own))} will have fewer tasks until it is back" if own else "")
        for id, own in short.items()
        for node in filter(None, [view.get(Node, id)])
    ) + sorted(outages)


def _kept_by_pause(view: View, service: Service, tasks: Sequence[Task]) -> str:
    """Say which paused node the update of a global service has left out, or return ""."""
    for task in filter(should_run, tasks):
        node = view.get(Node, task.node_id)
        if node and node.spec.availability is Availability.PAUSE and _is_old(view, service, task):
            return (
                f"node {hostname_or_id(node)} is paused, and keeps its old task; activate or "
                "drain it"
            )
    return ""


def update_wait_reason(service: Service) -> str:
    """Return why the update of `service` waits, or ""."""
    status = service.update_status
    if status is None or status.reason not in (*UPDATE_HELD, Reason.TASK_UNPLACED):
        return ""
    return status.message if update.is_in_progress(service) else ""


def tasks_not_restarted(tasks: Sequence[Task]) -> list[Task]:
    """Return the last task of each slot that stays empty, by restart policy or time limit.

    The orchestrator creates a successor in the same transaction in which it closes an ended task.
    """
    latest = {slot_key(task): task for task in sorted(tasks, key=by_age)}
    return [
        task
        for task in latest.values()
        if not task.was_stopped
        if job_time_limit.was_aborted(task)
        or (task.desired_state is TaskState.SHUTDOWN and has_exited(task) and _may_give_up(task))
    ]


def is_exit_a_failure(service: Service, ended: Task) -> bool:
    """Without restarts, a command may be meant to end. But not one that has to answer."""
    return ended.status.state is not TaskState.COMPLETE or must_keep_running(service)


def _may_give_up(task: Task) -> bool:
    rules = defaults.restart_rules(task.spec)
    is_job = task.job_iteration is not None  # with a schedule, its attempts are limited by default
    is_end = rules.condition == "on-failure" and task.status.state is TaskState.COMPLETE
    return rules.condition == "none" or bool(rules.max_attempts) or is_end or is_job


def task_status_reason(task: Task) -> str:
    """Return why `task` has ended, or why it waits."""
    if task.front_error:
        return task.front_error
    if task.status.err or task.status.state is not TaskState.COMPLETE:
        return task.status.plain_error or task.status.message or f"task {task.status.state.value}"
    return "its command ended with exit code 0, but has to keep running"


def _places(view: View, service: Service, tasks: Sequence[Task]) -> set[str]:
    """Return the ids of the nodes that have to run a task of a global service."""
    nodes = {node.id for node in view.all(Node) if accepts_new_task(service.spec, node)}
    others = {task.node_id for task in tasks if should_run(task)} - nodes
    # A job's task may have completed on a node that is down now, or may still be working there.
    is_job = service.spec.mode.is_job
    return nodes | {id for id in others if is_job or not node_is_down(view.get(Node, id))}


def _is_old(view: View, service: Service, task: Task) -> bool:
    return is_task_outdated(service, task, view.get(Node, task.node_id))


def _runs(view: View, task: Task) -> bool:
    if not (task.status.is_up and task.desired_state is TaskState.RUNNING):
        return False
    node = view.get(Node, task.node_id)
    return node is not None and node.status.state is NodeState.READY


def _is_healthy(task: Task) -> bool:
    """Whether its node has seen a health check pass, which may be that of the image."""
    return task.status.reason is Reason.HEALTHY


def _has_check(service: Service) -> bool:
    container = service.spec.task_template.container_spec
    check = container.healthcheck if container is not None else None
    return check is not None and check.test[:1] not in ((), ("NONE",))


def _waiting(text: str, reason: str) -> ServiceProgress:
    return ServiceProgress(f"{text}: {reason}" if reason else text, reason=reason)


def _may_keep_idle_slot(view: View, service: Service, tasks: Sequence[Task]) -> bool:
    """Whether a scaling down has yet to choose between slots that run and slots that do not."""
    active = list(filter(should_run, tasks))
    slots = {task.slot for task in active}
    if len(slots) <= defaults.replicas(service.spec):
        return False
    up = {task.slot for task in active if _runs(view, task)}
    return bool(slots - up - unavailable_nodes.held_by_loss_grace(view, service).keys())


def _task_error(tasks: Sequence[Task]) -> str:
    up = {slot_key(task) for task in tasks if task.status.state is TaskState.RUNNING}
    task = _find_failing_task(
        [task for task in tasks if slot_key(task) not in up and task.status.err]
    )
    return "" if task is None else task_status_reason(task)


def _find_failing_task(tasks: Sequence[Task]) -> Task | None:
    """Return the newest task that has ended by itself, or else the newest one with an error."""
    found = [task for task in tasks if has_exited(task) or task.status.err or task.front_error]
    return max(found, key=lambda task: (has_exited(task), by_age(task)), default=None)
