"""Marks a release as failed if its new tasks keep crashing in the minutes after its end.

Nothing is rolled back: whoever has deployed is gone, and the release may have written data.
"""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.deployment import FAILED, SUCCEEDED, Deployment, DeploymentStep
from common.model.task import Task
from common.release_versions import is_older
from manager.deployments import history
from manager.orchestrator import task_watch
from manager.orchestrator.reconcile_state import has_exited
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.verdicts import crash_loops, progress
from manager.verdicts.failure_tracker import RolloutFailure

WATCH = dt.timedelta(minutes=10)
_RELEASE = "0.6.0"  # earlier managers would drop `Deployment.failed_at`


class ReleaseWatcher:
    """Loop of the leader that looks at a stack's last release whenever one of its tasks ends."""

    kinds: Kinds = frozenset({Task})
    wake_at: dt.datetime | None = None

    def __init__(self) -> None:
        self._stacks: set[str] = set()

    def load_state(self, view: View) -> Iterable[None]:
        self._stacks = {deployment.stack for deployment in view.all(Deployment)}
        return ()

    def on_event(self, event: Event) -> None:
        task = event.object
        if isinstance(task, Task) and has_exited(task) and task.stack:
            self._stacks.add(task.stack)

    @property
    def is_dirty(self) -> bool:
        return bool(self._stacks)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        if not self._stacks:
            return
        stack = min(self._stacks)
        self._stacks.remove(stack)
        if any(is_older(cluster.release, _RELEASE) for cluster in tx.all(Cluster)):
            return
        # Only the last one: after the next, nobody knows which of them is the cause.
        for release in history.list_deployments(tx, stack)[:1]:
            ended_at = release.finished_at
            if release.state == SUCCEEDED and ended_at and now - ended_at <= WATCH:
                _mark_if_failing(tx, release, ended_at, now)


def _mark_if_failing(tx: Tx, release: Deployment, ended_at: dt.datetime, now: dt.datetime) -> None:
    for step in release.steps:
        failure = _failure(tx, step, ended_at, now)
        if failure is None or failure.task is None:
            continue
        crashing = replace(step, status="failed after the deployment had ended")
        steps = tuple(crashing if other is step else other for other in release.steps)
        failed = replace(release, state=FAILED, failed_at=now, steps=steps)
        tx.put(replace(failed, error=failure.text, failed_task=failure.task.id))
        return


def _failure(
    view: View, step: DeploymentStep, ended_at: dt.datetime, now: dt.datetime
) -> RolloutFailure | None:
    """Return how the new tasks of `step` fail, unless somebody has changed the service since."""
    if not step.is_changed or step.applied_at is None:
        return None
    current = progress.evaluate_deploy_step(view, step, now, has_ended=True)
    service = current.service
    if service is None or service.spec.mode.is_job:
        return None
    new = [task for task in current.tasks if task.created_at >= step.applied_at]
    # The deployment has judged the crashes before its end.
    new = [task for task in new if task.updated_at >= ended_at]
    if task := crash_loops.repeated_crash(service, new, crash_loops.CRASHES):
        reason = progress.task_status_reason(task)
        return RolloutFailure(f"{step.name}: its tasks keep failing: {reason}", task)
    for task in progress.tasks_not_restarted(new):
        if task_watch.has_crashed(service, task):
            return RolloutFailure(f"{step.name}: {progress.describe_last_exit(task)}", task)
    return None
