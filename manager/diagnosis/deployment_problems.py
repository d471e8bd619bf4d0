"""Finds stacks whose last deployment has not taken effect.

A failed deployment leaves the old services running, so none of them need have a problem.
"""

import datetime as dt
from collections.abc import Iterator

from common.model.deployment import FAILED, RUNNING, SUCCEEDED, Deployment
from common.model.extension_labels import STACK
from common.model.project_mounts import FileConflict, Side
from common.model.remedy import OR, Remedy, command, join_remedies
from common.model.service import Service
from common.protocol.problem import Problem
from manager.deployments import file_conflicts, history
from manager.diagnosis.advice import format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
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
        is_mended = not held and len(ready | overtaken) == len(steps)
        is_replaced = bool(changed) and changed <= overtaken
        if is_replaced or (is_mended and changed.isdisjoint(overtaken)):
            return
    elif latest.state != RUNNING and not held:
        return
    again = "deploy again, adding the same -f options as before: " + command(
        "stack", "deploy", latest.stack
    )
    back = (
        [f"go back to deployment {good.number}: " + command("stack", "rollback", latest.stack)]
        if good
        else []
    )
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
