"""Reports the verdict to a client that has changed services outside a deployment."""

import contextlib
import dataclasses
import datetime as dt
from collections.abc import AsyncGenerator, Sequence

from msgspec.structs import replace

from common.clock import Clock
from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.readiness_verdict import VerdictState
from manager.orchestrator import dependencies, update
from manager.orchestrator.reconcile_state import (
    SilentNodes,
    has_completed,
    is_unassigned,
    node_is_down,
    node_is_drained,
    should_run,
)
from manager.specs import defaults, extensions, revisions
from manager.store.store import Store, View
from manager.verdicts import asked_changes, held_stops, progress
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.progress import ProgressState, ServiceProgress
from manager.verdicts.rollout_evaluator import ProgressByService, RolloutEvaluator, RouteChecker
from manager.verdicts.task_waits import with_wait

# A report is repeated this often, so that the client can tell a long wait from a lost leader.
HEARTBEAT = dt.timedelta(seconds=1)
_REQUEST_TIME = dt.timedelta(seconds=2)  # a task can fail between the change and this request


class ServiceReport(Model, frozen=True, kw_only=True):
    name: str
    verdict: VerdictState
    status: str


class VerdictReport(Model, frozen=True, kw_only=True):
    verdict: VerdictState
    reason: str
    failed_task: str
    is_troubled: bool  # a task has failed or is blocked, so the wait may be long
    services: tuple[ServiceReport, ...]


async def stream_reports(
    store: Store,
    clock: Clock,
    routes: RouteChecker | None,
    services: Sequence[Service],
    *,
    rollback: bool = False,
    forced: bool = False,
    revision: int | None = None,
    silent_nodes: SilentNodes = dict,
) -> AsyncGenerator[VerdictReport, None]:
    """Yield reports, up to the first whose verdict is not WAITING.

    `rollback`: the user has asked for one. `forced`: a job runs now, even if it has a schedule.
    `revision`: the one that the command has asked for. Without it, any spec will do.
    """
    sent, sent_at = None, clock.now()
    since = max([sent_at - _REQUEST_TIME, *(one.updated_at for one in services)])
    tracker = FailureTracker(sent_at)
    unrun = {one.id: asked_changes.find(one, revision) for one in services if revision}

    def read(view: View, now: dt.datetime) -> ProgressByService:
        found, visited = {}, set[str]()
        for one in services:
            own = _of_change(view, one.id, now, since, rollback=rollback, forced=forced)
            if (asked := unrun.get(one.id)) and (overtaken := _of_overtaken(view, one.id, asked)):
                own = overtaken
            elif own.state is ProgressState.LIVE or own.is_ready:
                unrun.pop(one.id, None)
            own = _with_held_scaling(view, own, now, silent_nodes)
            found[one.spec.name] = with_wait(view, _with_awaited(view, own, now, visited), now)
        return found

    def describe(name: str, one: ServiceProgress) -> ServiceReport:
        count = tracker.max_slot_failures(one) if one.verdict is VerdictState.WAITING else 0
        attempts = f" ({count} failed attempt{'s' * (count > 1)})" if count else ""
        return ServiceReport(name=name, verdict=one.verdict, status=one.text + attempts)

    looks = RolloutEvaluator(routes, tracker).stream_verdicts(store, clock, read)
    async with contextlib.aclosing(looks):
        async for result, found in looks:
            now = clock.now()
            report = VerdictReport(
                verdict=result.state,
                reason=result.reason,
                failed_task=result.task.id if result.task else "",
                is_troubled=tracker.has_problems(now),
                services=tuple(describe(*item) for item in found.items()),
            )
            if report != sent or abs(now - sent_at) >= HEARTBEAT:
                sent, sent_at = report, now
                yield report


def _of_change(
    view: View, id: str, now: dt.datetime, since: dt.datetime, *, rollback: bool, forced: bool
) -> ServiceProgress:
    """Return the progress of a service, if it is what the command has asked for."""
    service = view.get(Service, id)
    if service is None or service.pending_delete:
        return ServiceProgress(
            "removed", ProgressState.FAILED, "the service was removed before all its tasks ran"
        )
    if service.stopped_at is not None:
        return _of_stopped(view, service, forced=forced)
    if not forced and extensions.parse_stored(service.spec).schedule is not None:
        return ServiceProgress(progress.describe_idle_job(service), ProgressState.READY)
    if progress.is_scaled_to_zero(service) and (left := _count_processes(view, service)):
        # The user's next command may copy or remove the files that they still write.
        return ServiceProgress(f"waiting for {left} task{'s' * (left > 1)} to stop")
    status = service.update_status
    if status is not None and status.state == "rollback_completed" and not rollback:
        changed_at = service.revisions[-1].at if service.revisions else None
        return progress.evaluate_rollback(view, service, changed_at or since)
    # `stack start` brings back the old tasks of a paused update, and has warned of that update.
    is_restart = rollback and _was_stopped_while_paused(view, service)
    found = progress.evaluate_service(view, service, now, since, is_restart=is_restart)
    if is_restart and found.is_ready:
        return found.with_state(ProgressState.READY)
    if found.is_ready and status is not None and update.has_failed_rebalance(service):
        return found.with_state(ProgressState.FAILED, status.message)
    if found.is_ready and not rollback and _lacks_new_replicas(service, found):
        return found.with_state(ProgressState.WAITING)
    if found.is_ready and service.spec.mode.global_job and (left := _count_lost(view, found.tasks)):
        nodes = f"{left} node{'s' * (left > 1)} (down or drained)"
        failure = f"the job has not completed on {nodes}; see: shoal node ls"
        return ServiceProgress("not completed", ProgressState.FAILED, failure)
    return found


def _of_overtaken(view: View, id: str, asked: asked_changes.AskedChange) -> ServiceProgress | None:
    """Return the end of a change that will never run. A service without tasks only stores one."""
    service = view.get(Service, id)
    if service is None or service.stopped_at is not None or progress.is_scaled_to_zero(service):
        return None
    if not asked.is_overtaken(service):
        return None
    later = revisions.current_revision(service)
    by = f" by {later.by}" if later.by else ""
    reason = (
        f"it was changed again{by} before this change had run on all replicas; see: shoal service "
        f"history {service.spec.name}"
    )
    return ServiceProgress("overtaken", ProgressState.FAILED, reason)


def _with_held_scaling(
    view: View, found: ServiceProgress, now: dt.datetime, silent: SilentNodes
) -> ServiceProgress:
    """A surplus replica that has to stay does not answer for the one that is to replace it."""
    if found.service is None or found.reason or found.verdict is VerdictState.FAILED:
        return found
    held = held_stops.of_scaling(view, found.service, now, silent)
    if held is None:
        # The replicas that run may be the very ones that the next pass removes.
        if found.is_ready and held_stops.has_surplus(view, found.service):
            return dataclasses.replace(found, text="scaling down", state=ProgressState.WAITING)
        return found
    if held.is_long and found.is_ready:  # as in an update, a node that is down follows later
        return dataclasses.replace(found, text=held.text)
    return dataclasses.replace(found, text=held.text, state=ProgressState.WAITING, reason=held.text)


def _was_stopped_while_paused(view: View, service: Service) -> bool:
    status = service.update_status
    if status is None or status.state != "paused" or status.started_at is None:
        return False
    return any(
        (task.was_stopped and task.updated_at >= status.started_at)
        or (task.resumes and task.created_at >= status.started_at)
        for task in view.find(Task, service_id=service.id)
    )


def _of_stopped(view: View, service: Service, *, forced: bool) -> ServiceProgress:
    if forced and service.spec.mode.is_job:
        reason = "the job is stopped, and runs only after `shoal stack start`"
        return ServiceProgress("stopped", ProgressState.FAILED, reason)
    # A task that its node is still preparing may start before the node hears of the stop.
    left = sum(
        task.status.state.on_node and not node_is_down(view.get(Node, task.node_id))
        for task in view.find(Task, service_id=service.id)
    )
    if left:
        return ServiceProgress(f"waiting for {left} task{'s' * (left > 1)} to stop")
    return ServiceProgress("stopped", ProgressState.READY)


def _with_awaited(
    view: View, found: ServiceProgress, now: dt.datetime, visited: set[str]
) -> ServiceProgress:
    """Add the services that hold up this one or its update, directly or through others.

    Those in `visited` are left out, because the verdict needs each only once.
    """
    service = found.service
    if service is None or found.is_ready:
        return found
    has_waiting_task = any(task.waits_for for task in found.tasks if should_run(task))
    if not (has_waiting_task or progress.update_wait_reason(service)):
        return found
    awaited, queue = [], [service]
    while queue:
        for _, other in dependencies.find_unmet(view, queue.pop()):
            if other is not None and other.id not in visited:
                visited.add(other.id)
                queue.append(other)
                awaited.append(progress.evaluate_service(view, other, now, found.since))
    return dataclasses.replace(found, awaited=awaited)


def _lacks_new_replicas(service: Service, found: ServiceProgress) -> bool:
    """An absent node excuses replicas in an update, but not if they are what the user wants."""
    spec, before = service.spec, service.previous_spec
    is_scaled = spec.mode.name == "replicated" and (
        before is None
        or defaults.replicas(spec) > defaults.replicas(before)
        or (replace(before, mode=spec.mode) == spec and found.state is ProgressState.READY)
    )
    return is_scaled and any(should_run(task) and is_unassigned(task) for task in found.tasks)


def _count_processes(view: View, service: Service) -> int:
    """Count the tasks that have a process. A node that is down would never report their end."""
    return sum(
        task.status.state in (TaskState.STARTING, TaskState.RUNNING)
        and not node_is_down(view.get(Node, task.node_id))
        for task in view.find(Task, service_id=service.id)
    )


def _count_lost(view: View, tasks: Sequence[Task]) -> int:
    """Count the nodes that have gone before their part of a global job was done."""
    left = {task.node_id for task in tasks} - {t.node_id for t in tasks if has_completed(t)}
    return sum(node_is_drained(view.get(Node, id)) for id in left)
