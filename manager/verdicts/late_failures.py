"""Decides whether a release is to blame for crashes and errors after its end. Does no I/O."""

import datetime as dt
from typing import NamedTuple

from common.model.deployment import Deployment, DeploymentStep
from common.model.service import Service
from common.model.task import Task
from manager.orchestrator import task_watch
from manager.routes.traffic_history import STEP, TrafficHistory, TrafficSample, jump_share
from manager.specs import revisions
from manager.store.view import View
from manager.verdicts import crash_loops, outside_causes, progress
from manager.verdicts.outside_causes import Trouble

WATCH = dt.timedelta(minutes=10)
# A service has recovered once its tasks have been up twice as long as any crashed task was, plus
# this margin.
_STEADY = dt.timedelta(minutes=1)
_FIRST_ERRORS = 3


class LateFailure(NamedTuple):
    step: DeploymentStep
    text: str
    task: Task


class ErrorJump(NamedTuple):
    before: TrafficSample
    after: TrafficSample
    is_lasting: bool  # False: too few errors, or for too short a time, to blame the release


def find_failure(view: View, release: Deployment, now: dt.datetime) -> LateFailure | None:
    """Return how the new tasks of `release` fail, if it is still watched."""
    ended_at = release.finished_at
    if ended_at is None or now - ended_at > WATCH:
        return None
    failures = (_failure(view, release, step, ended_at, now) for step in release.steps)
    return next(filter(None, failures), None)


def _failure(
    view: View, release: Deployment, step: DeploymentStep, ended_at: dt.datetime, now: dt.datetime
) -> LateFailure | None:
    """Return how the new tasks of `step` fail, unless somebody has changed the service since."""
    if not step.is_changed or step.applied_at is None:
        return None
    current = progress.evaluate_deploy_step(view, step, now, has_ended=True)
    service = current.service
    if service is None or service.spec.mode.is_job:
        return None
    new = [task for task in current.tasks if task.created_at >= step.applied_at]
    if not any(task_watch.has_crashed(service, task) for task in new):
        return None
    if (well_at := _recovery_time(view, current)) and well_at <= now:
        return None
    # The deployment has judged the crashes before its end.
    troubles = outside_causes.find(view, release, service, now)
    since = outside_causes.evidence_start(troubles, ended_at, now)
    new = [task for task in new if task.updated_at >= since]
    if task := crash_loops.repeated_crash(service, new, crash_loops.CRASHES):
        reason = progress.task_status_reason(task)
        return LateFailure(step, f"{step.name}: its tasks keep failing: {reason}", task)
    for task in progress.tasks_not_restarted(new):
        if task_watch.has_crashed(service, task):
            return LateFailure(step, f"{step.name}: {progress.describe_last_exit(task)}", task)
    return None


def blame_end(
    view: View, release: Deployment, step: DeploymentStep, now: dt.datetime
) -> dt.datetime | None:
    """Return when the failure of `step` stops counting; None unless something changes first."""
    current = progress.evaluate_deploy_step(view, step, now, has_ended=True)
    if current.state is progress.ProgressState.OVERTAKEN:
        return now if _had_recovered(view, step) else None
    if current.service is None or release.failed_at is None:
        return None
    # The leader often learns of a cause, such as a silent node, later than of its effects.
    troubles = outside_causes.find(view, release, current.service, now)
    if any(trouble.start <= release.failed_at < trouble.end for trouble in troubles):
        return now
    later = (trouble.start for trouble in troubles if trouble.start > release.failed_at)
    if any(_had_outlived_crashes(view, current.service, start) for start in later):
        return now  # or the outage would pass for more of the same crashes
    return _recovery_time(view, current)


def _had_recovered(view: View, step: DeploymentStep) -> bool:
    """Whether the crashes of `step` were over when somebody changed its service."""
    service = view.get(Service, step.service_id)
    if service is None:
        return False
    changed_at = revisions.since_last_change(service)[0].at
    earlier = [revision for revision, _ in revisions.history(service) if revision.at < changed_at]
    is_first_change = all(revision.number <= step.revision for revision in earlier)
    return is_first_change and _had_outlived_crashes(view, service, changed_at)


def _had_outlived_crashes(view: View, service: Service, at: dt.datetime) -> bool:
    tasks = [task for task in view.find(Task, service_id=service.id) if task.created_at < at]
    return crash_loops.has_outlived_crashes(service, tasks, at)


def _recovery_time(view: View, current: progress.ServiceProgress) -> dt.datetime | None:
    """Return when a service whose tasks all run will have shown that its crashes are over."""
    service = current.service
    wanted = [task for task in current.tasks if task.desired_state.to_run]
    if service is None or not wanted or not all(task.status.is_up for task in wanted):
        return None
    if any(task_watch.has_crashed(service, t) for t in progress.tasks_not_restarted(current.tasks)):
        return None
    tasks = view.find(Task, service_id=service.id)
    crashes = (task for task in tasks if task_watch.has_crashed(service, task))
    longest = dt.timedelta(seconds=max((task.status.ran_s for task in crashes), default=0))
    return max(map(task_watch.running_since, wanted)) + 2 * min(longest, WATCH) + _STEADY


def find_error_jump(
    traffic: TrafficHistory,
    route: str,
    release: Deployment,
    troubles: list[Trouble],
    now: dt.datetime,
) -> ErrorJump | None:
    """Return the errors that have begun while `release` was watched, and still go on."""
    ended_at = release.finished_at
    if ended_at is None:
        return None
    before = traffic.total(route, release.created_at - WATCH, release.created_at - STEP)
    share = jump_share(before)

    def lasting_at(at: dt.datetime) -> TrafficSample | None:
        since = outside_causes.evidence_start(troubles, ended_at, at)
        return traffic.persistent_errors(route, since, at, share)

    if (after := lasting_at(now)) and lasting_at(min(now, ended_at + WATCH)):
        return ErrorJump(before, after, is_lasting=True)
    if now - ended_at > WATCH:
        return None
    since = outside_causes.evidence_start(troubles, ended_at, now)
    first = traffic.persistent_errors(
        route, since, now, share, errors_min=_FIRST_ERRORS, steps_min=1
    )
    return ErrorJump(before, first, is_lasting=False) if first else None
