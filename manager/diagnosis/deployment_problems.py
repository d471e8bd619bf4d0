"""Finds stacks whose last deployment has not taken effect, or has turned out badly.

A failed deployment leaves the old services running, so none of them need have a problem.
"""

import datetime as dt
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from common.model.deployment import FAILED, RUNNING, SUCCEEDED, Deployment, DeploymentStep
from common.model.extension_labels import STACK
from common.model.project_mounts import FileConflict, Side
from common.model.proxy_network import PROXY
from common.model.remedy import OR, Remedy, command, join_remedies
from common.model.routes import CHECK_OFF
from common.model.service import Service
from common.protocol.problem import Problem
from common.readiness_verdict import VerdictState
from common.reason_codes import Reason
from manager.deployments import contents, file_conflicts, history
from manager.deployments.release_watcher import runs_well_again
from manager.diagnosis import ways_back
from manager.diagnosis.advice import REASONS_MAX, format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.stacks import stack_objects
from manager.routes.listing import service_routes
from manager.routes.traffic_history import KEPT
from manager.specs import revisions
from manager.store.view import View
from manager.verdicts import late_failures, outside_causes, progress
from manager.verdicts.late_failures import ErrorJump
from manager.verdicts.progress import ProgressState

SLOW = dt.timedelta(minutes=10)  # as long as `stack deploy` waits
_HAS_FAILED = "has failed since its release"


def deployment_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    current = (past for past in view.all(Deployment) if not past.is_suspended)
    stacks = {past.stack for past in current if past.verdict is not VerdictState.READY}
    for stack in sorted(stacks):
        deployments = history.list_deployments(view, stack)
        latest = deployments[0]
        is_recent = latest.state == RUNNING and now - latest.created_at < SLOW
        if latest.state != SUCCEEDED and not is_recent:
            yield from _problems(snapshot, deployments)
        is_unverified = latest.verdict is VerdictState.UNVERIFIED  # it gets no mark in the history
        if is_unverified and (failure := late_failures.find_failure(view, latest, now)):
            yield _bad_release(deployments, _HAS_FAILED, [failure.text], failure.task.updated_at)


def _problems(snapshot: ClusterSnapshot, deployments: Sequence[Deployment]) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    latest = deployments[0]
    if runs_well_again(view, latest, now):  # whatever has befallen its other services
        return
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
        is_mended = is_mended and not _has_left_a_page_failing(snapshot, latest)
        is_replaced = bool(changed) and changed <= overtaken
        by_hand = (step for step, _ in steps if step.name in changed & overtaken)
        if is_replaced or (is_mended and all(_is_repaired(view, step) for step in by_hand)):
            return
    elif latest.state != RUNNING and not held:
        return
    if latest.failed_at is not None:
        yield _bad_release(deployments, _HAS_FAILED, [latest.error], latest.failed_at)
        return
    again = "deploy again: " + command("stack", "deploy", latest.stack)
    is_undone = latest.state == FAILED and _has_undone_itself(view, latest)
    back = [] if is_undone else ways_back.of_stack(deployments)
    reasons = [latest.error or format_names(left), held and f"not deployed: {format_names(held)}"]
    state = {RUNNING: "has not ended", FAILED: "has failed"}.get(latest.state, "was overtaken")
    if is_undone:
        state += ", and its services were rolled back"
    yield Problem(
        severity="error" if latest.state == FAILED and not is_undone else "warning",
        kind="stack",
        id=latest.id,
        name=latest.stack,
        text=f"deployment {latest.number} {state}",
        since=latest.finished_at or latest.created_at,
        reasons=tuple(text for text in reasons if isinstance(text, str) and text),
        remedy=join_remedies(OR, [*back, "correct the cause, and " + again]),
    )


def _has_left_a_page_failing(snapshot: ClusterSnapshot, release: Deployment) -> bool:
    """Whether a route or port of the stack has not worked once since `release` has ended."""
    readings = snapshot.routes
    if readings is None or release.finished_at is None:
        return False
    ended_at = readings.pages.at - (snapshot.now - release.finished_at).total_seconds()
    members = {step.service_id for step in release.steps}
    pages = (page for page in readings.watched if page.service_id in members and page.tasks)
    failures = readings.pages.first_failures
    return any(page.name in failures and failures[page.name] <= ended_at for page in pages)


def _is_repaired(view: View, step: DeploymentStep) -> bool:
    """Whether a service runs as `step` has deployed it, but for its limits and reservations."""
    service = view.get(Service, step.service_id)
    if service is None or not progress.evaluate_service(view, service, None).is_ready:
        return False
    specs = {revision.number: spec for revision, spec in revisions.history(service)}
    deployed = specs.get(step.revision)
    if deployed is None:
        return False
    present = service.spec.task_template
    return replace(deployed.task_template, resources=present.resources) == present


def _has_undone_itself(view: View, release: Deployment) -> bool:
    """Whether each service that `release` has updated runs its earlier spec again."""
    updated = [
        step
        for step in release.steps
        if step.is_changed and not step.is_pending and not step.is_one_time
    ]
    return bool(updated) and all(_runs_earlier_spec(view, step) for step in updated)


def _runs_earlier_spec(view: View, step: DeploymentStep) -> bool:
    service = view.get(Service, step.service_id)
    if service is None or revisions.since_last_change(service)[0].cause != revisions.FAILED_UPDATE:
        return False
    return progress.evaluate_service(view, service, None).is_ready


def release_error_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Find the releases after which a route has begun to give clearly more errors than before."""
    if snapshot.routes is None:
        return
    view, now = snapshot.view, snapshot.now
    traffic = snapshot.routes.traffic
    recent = (
        past for past in view.all(Deployment) if past.finished_at and now - past.finished_at < KEPT
    )
    for stack in sorted({past.stack for past in recent if not past.is_suspended}):
        deployments = history.list_deployments(view, stack)
        release = deployments[0]
        if release.state != SUCCEEDED or release.finished_at is None or len(deployments) == 1:
            continue
        jumps: dict[str, ErrorJump] = {}
        for service in stack_objects(view, stack, Service):
            names = [route.name for route in service_routes(service) if route.check != CHECK_OFF]
            # The search for troubles reads the whole stack.
            names = [name for name in names if traffic.total(name, release.finished_at, now).errors]
            troubles = outside_causes.find(view, release, service, now) if names else []
            for name in names:
                if jump := late_failures.find_error_jump(traffic, name, release, troubles, now):
                    jumps[name] = jump
        if lasting := {name: jump for name, jump in jumps.items() if jump.is_lasting}:
            what = "is followed by a jump in errors"
            yield _bad_release(deployments, what, _describe_jumps(lasting), release.finished_at)
        elif jumps:
            yield Problem(
                severity="warning",
                kind="stack",
                id=release.id,
                name=stack,
                text=f"deployment {release.number} is followed by some errors",
                since=min(jump.after.at for jump in jumps.values()),
                reasons=_describe_jumps(jumps),
                remedy="see which requests fail: " + command("service", "logs", PROXY),
            )


def _describe_jumps(jumps: Mapping[str, ErrorJump]) -> tuple[str, ...]:
    texts = []
    for route, (before, after, _) in islice(jumps.items(), REASONS_MAX):
        text = f"{after.errors} of {after.requests} recent requests for {route} got a 5xx status"
        if before.requests:
            text += f", against {before.errors} of {before.requests} before the deployment"
        else:
            text += "; none were counted before the deployment"
        texts.append(text)
    return tuple(texts)


def _bad_release(
    deployments: Sequence[Deployment], what: str, reasons: Sequence[str], since: dt.datetime
) -> Problem:
    release = deployments[0]
    name = f"deployment {release.number}"
    if author := contents.unpack(release).author or release.by:
        name += f" by {author}"
    again = "correct the cause, and deploy again: " + command("stack", "deploy", release.stack)
    return Problem(
        severity="error",
        kind="stack",
        id=release.id,
        name=release.stack,
        text=f"{name} {what}",
        since=since,
        reasons=tuple(reasons),
        remedy=next(iter(ways_back.of_stack(deployments)), again),
        reason_code=Reason.BAD_RELEASE.value,
    )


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
