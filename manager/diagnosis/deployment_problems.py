"""Finds stacks whose last deployment has not taken effect, or has turned out badly.

A failed deployment leaves the old services running, so none of them need have a problem.
"""

import datetime as dt
from collections.abc import Iterator, Sequence

from common.model.deployment import FAILED, RUNNING, SUCCEEDED, Deployment
from common.model.extension_labels import STACK
from common.model.project_mounts import FileConflict, Side
from common.model.remedy import OR, Remedy, command, join_remedies
from common.model.routes import CHECK_OFF
from common.model.service import Service
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.deployments import contents, file_conflicts, history
from manager.deployments.late_failures import WATCH
from manager.diagnosis.advice import REASONS_MAX, format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.stacks import stack_objects
from manager.routes.listing import service_routes
from manager.routes.traffic_history import KEPT, STEP, TrafficHistory, jump_share
from manager.store.view import View
from manager.verdicts import progress
from manager.verdicts.progress import ProgressState

SLOW = dt.timedelta(minutes=10)  # as long as `stack deploy` waits


def deployment_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    stacks = {one.stack for one in view.all(Deployment) if one.state != SUCCEEDED}
    for stack in sorted(stacks):
        found = history.list_deployments(view, stack)
        latest = found[0]
        is_recent = latest.state == RUNNING and now - latest.created_at < SLOW
        if latest.state != SUCCEEDED and not is_recent:
            yield from _problems(view, latest, history.last_successful(found), now)


def _problems(
    view: View, latest: Deployment, good: Deployment | None, now: dt.datetime
) -> Iterator[Problem]:
    has_ended = latest.state != RUNNING
    steps = [
        (one, progress.evaluate_deploy_step(view, one, now, has_ended=has_ended))
        for one in latest.steps
    ]
    overtaken = {step.name for step, service in steps if service.state is ProgressState.OVERTAKEN}
    held = [step.name for step in latest.steps if step.is_pending and step.name not in overtaken]
    left = [
        f"{step.name}: {one.text}" for step, one in steps if not (one.is_ready or step.is_pending)
    ]
    changed = {step.name for step in latest.steps if step.is_changed}
    if latest.state == FAILED:
        # It may have come to run by itself, or somebody has replaced all that it had changed.
        ready = {step.name for step, service in steps if service.is_ready}
        if latest.failed_at is not None:  # a slow crash loop leaves a service unverified
            ready -= {
                step.name
                for step, service in steps
                if step.is_changed and service.state is ProgressState.UNVERIFIED
            }
        is_mended = not held and len(ready | overtaken) == len(steps)
        is_replaced = bool(changed) and changed <= overtaken
        if is_replaced or (is_mended and changed.isdisjoint(overtaken)):
            return
    elif latest.state != RUNNING and not held:
        return
    if latest.failed_at is not None:
        yield _bad_release(
            latest, good, "has failed since its release", [latest.error], latest.failed_at
        )
        return
    again = "deploy again, adding the same -f options as before: " + command(
        "stack", "deploy", latest.stack
    )
    back = [_way_back(good)] if good else []
    reasons = [latest.error or format_names(left), held and f"not deployed: {format_names(held)}"]
    state = {RUNNING: "has not ended", FAILED: "has failed"}.get(latest.state, "was overtaken")
    yield Problem(
        severity="error" if latest.state == FAILED else "warning",
        kind="stack",
        id=latest.id,
        name=latest.stack,
        text=f"deployment {latest.number} {state}",
        since=latest.finished_at or latest.created_at,
        reasons=tuple(text for text in reasons if isinstance(text, str) and text),
        remedy=join_remedies(OR, [*back, "correct the cause, and " + again]),
    )


def release_error_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Find the releases after which a route has begun to give clearly more errors than before."""
    if snapshot.routes is None:
        return
    view, now = snapshot.view, snapshot.now
    traffic = snapshot.routes.traffic
    recent = (
        past for past in view.all(Deployment) if past.finished_at and now - past.finished_at < KEPT
    )
    for stack in sorted({deployment.stack for deployment in recent}):
        deployments = history.list_deployments(view, stack)
        release = deployments[0]
        if release.state != SUCCEEDED or release.finished_at is None or len(deployments) == 1:
            continue
        routes = [
            route.name
            for service in stack_objects(view, stack, Service)
            for route in service_routes(service)
            if route.check != CHECK_OFF
        ]
        jumps = [
            jump
            for route in routes
            if (jump := _error_jump(traffic, route, release.created_at, release.finished_at, now))
        ]
        if jumps:
            good = history.last_successful(deployments)
            what = "is followed by a jump in errors"
            yield _bad_release(release, good, what, jumps[:REASONS_MAX], release.finished_at)


def _error_jump(
    traffic: TrafficHistory, route: str, began: dt.datetime, ended: dt.datetime, now: dt.datetime
) -> str:
    """Describe the errors that have begun while a release was watched, and still last; or ""."""
    before = traffic.total(route, began - WATCH, began - STEP)
    share = jump_share(before)
    after = traffic.persistent_errors(route, ended, now, share)
    watched_until = min(now, ended + WATCH)
    if after is None or not traffic.persistent_errors(route, ended, watched_until, share):
        return ""
    text = f"{after.errors} of {after.requests} recent requests for {route} got a 5xx status"
    if not before.requests:
        return f"{text}; none were counted before the deployment"
    return f"{text}, against {before.errors} of {before.requests} before the deployment"


def _bad_release(
    release: Deployment,
    good: Deployment | None,
    what: str,
    reasons: Sequence[str],
    since: dt.datetime,
) -> Problem:
    name = f"deployment {release.number}"
    if author := contents.unpack(release).author or release.by:
        name += f" by {author}"
    remedy = "correct the cause, and deploy again: " + command("stack", "deploy", release.stack)
    return Problem(
        severity="error",
        kind="stack",
        id=release.id,
        name=release.stack,
        text=f"{name} {what}",
        since=since,
        reasons=tuple(reasons),
        remedy=_way_back(good) if good else remedy,
        reason_code=Reason.BAD_RELEASE.value,
    )


def _way_back(good: Deployment) -> Remedy:
    return f"go back to deployment {good.number}: " + command("stack", "rollback", good.stack)


def file_conflict_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Find the edits of a project that a volume has not taken."""
    for service in snapshot.view.all(Service):
        conflicts = file_conflicts.of_service(snapshot.view, service)
        if not conflicts:
            continue
        take = "take the project's version: " + _choice_command(service, conflicts, "project")
        keep = "keep the volume's: " + _choice_command(service, conflicts, "volume")
        yield Problem.for_service(
            service,
            "runs without a change of the project's files",
            take + OR + keep,
            map(file_conflicts.describe, conflicts),
            "warning",
        )


def _choice_command(service: Service, conflicts: list[FileConflict], side: Side) -> Remedy:
    flags = []
    for conflict in conflicts:
        flags += ["--conflict", file_conflicts.flag_value(conflict, side)]
    return command("stack", "deploy", service.spec.labels.get(STACK, "STACK"), *flags)
