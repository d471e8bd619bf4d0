"""Marks a release as failed while its new tasks keep crashing after its end.

Nothing is rolled back: whoever has deployed is gone, and the release may have written data.
"""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.alert import Incident
from common.model.deployment import FAILED, SUCCEEDED, Deployment, DeploymentStep
from common.model.task import Task
from common.readiness_verdict import VerdictState
from manager.deployments import history
from manager.orchestrator.reconcile_state import has_exited
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.verdicts import late_failures, progress

_BLAMED = "failed after the deployment had ended"  # stored, so never reword it


class ReleaseWatcher:
    """Loop of the leader that looks at a stack's last release whenever one of its tasks ends."""

    kinds: Kinds = frozenset({Incident, Task})

    def __init__(self) -> None:
        self._stacks: set[str] = set()
        self._blamed: set[str] = set()  # the stacks whose last release is marked
        self._recovers_at: dict[str, dt.datetime] = {}  # by stack

    def load_state(self, view: View) -> Iterable[None]:
        self._stacks = {deployment.stack for deployment in view.all(Deployment)}
        self._blamed = set()
        self._recovers_at = {}
        return ()

    def on_event(self, event: Event) -> None:
        match event.object:
            case Task() as task if task.stack and (has_exited(task) or task.stack in self._blamed):
                self._stacks.add(task.stack)
            case Incident():
                self._stacks |= self._blamed

    @property
    def is_dirty(self) -> bool:
        return bool(self._stacks)

    @property
    def wake_at(self) -> dt.datetime | None:
        return min(self._recovers_at.values(), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._stacks.update(stack for stack, at in self._recovers_at.items() if at <= now)
        if not self._stacks:
            return
        stack = min(self._stacks)
        self._stacks.remove(stack)
        self._blamed.discard(stack)
        self._recovers_at.pop(stack, None)
        # Only the last one: after the next, nobody knows which of them is the cause.
        for release in history.list_deployments(tx, stack)[:1]:
            if release.failed_at is not None:
                self._clear_if_well(tx, release, now)
            elif _mark_if_failing(tx, release, now):
                self._stacks.add(stack)  # to find out when the mark ends

    def _clear_if_well(self, tx: Tx, release: Deployment, now: dt.datetime) -> None:
        step = _blamed_step(release)
        ends_at = late_failures.blame_end(tx, release, step, now) if step else None
        if step is None or ends_at is None or ends_at > now:
            self._blamed.add(release.stack)
            if ends_at is not None:
                self._recovers_at[release.stack] = ends_at
            return
        _clear(tx, release, step, now)
        self._stacks.add(release.stack)  # another service may be failing


def _mark_if_failing(tx: Tx, release: Deployment, now: dt.datetime) -> bool:
    if release.verdict is not VerdictState.READY:  # a mark would overwrite a doubt
        return False
    failure = late_failures.find_failure(tx, release, now)
    if failure is None:
        return False
    failed = replace(_with_status(release, failure.step, _BLAMED), state=FAILED, failed_at=now)
    tx.put(replace(failed, error=failure.text, failed_task=failure.task.id))
    return True


def settle_blame(tx: Tx, release: Deployment, now: dt.datetime) -> None:
    """Judge a release for the last time, when the next one ends its watch."""
    step = _blamed_step(release)
    if step is None:
        _mark_if_failing(tx, release, now)
    elif runs_well_again(tx, release, now):
        _clear(tx, release, step, now)


def runs_well_again(view: View, release: Deployment, now: dt.datetime) -> bool:
    """Whether the service for which `release` is marked shows no sign of its crashes any more."""
    step = _blamed_step(release)
    if step is None:
        return False
    current = progress.evaluate_deploy_step(view, step, now, has_ended=True)
    if current.service is None:  # it is stopped, or changed, so its tasks show nothing
        return False
    # A slow crash loop leaves a service unverified.
    return current.is_ready and current.state is not progress.ProgressState.UNVERIFIED


def _blamed_step(release: Deployment) -> DeploymentStep | None:
    # matches text: the mark that this loop has stored
    return next((step for step in release.steps if step.status == _BLAMED), None)


def _clear(tx: Tx, release: Deployment, step: DeploymentStep, now: dt.datetime) -> None:
    status = progress.evaluate_deploy_step(tx, step, now, has_ended=True).text
    cleared = replace(_with_status(release, step, status), state=SUCCEEDED, failed_at=None)
    tx.put(replace(cleared, error="", failed_task=""))


def _with_status(release: Deployment, step: DeploymentStep, status: str) -> Deployment:
    steps = (replace(step, status=status) if other is step else other for other in release.steps)
    return replace(release, steps=tuple(steps))
