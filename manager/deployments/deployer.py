"""Takes each running deployment to its end, and stores its outcome.

All that it needs is in the store, so a new leader goes on where the last one stopped.
"""

import dataclasses
import datetime as dt
from collections.abc import Iterable, Sequence
from typing import Protocol

from msgspec.structs import replace

from common.errors import ShoalError
from common.model import extension_labels
from common.model.deployment import FAILED, OVERTAKEN, RUNNING, SUCCEEDED, Deployment
from common.model.service import Service, UpdateStatus
from common.model.task import Task
from common.readiness_verdict import VerdictState
from manager.orchestrator import front_trials
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.verdicts import fronts, progress
from manager.verdicts.failure_tracker import FailureTracker, RolloutFailure
from manager.verdicts.progress import ProgressState, ServiceProgress
from manager.verdicts.rollout_evaluator import (
    ProgressByService,
    RolloutEvaluator,
    RouteChecker,
    poll_interval,
)

TICK = dt.timedelta(seconds=0.25)  # tasks become stable, and routes answer, without an event
QUICK_TICK = dt.timedelta(seconds=0.02)  # most routes and ports answer within it
STEPS_PER_PASS = 50
_LONG_AGO = dt.datetime.min.replace(tzinfo=dt.UTC)


class DeploymentWriter(Protocol):
    """The changes of stacks that the deployer needs (`manager/api/deployments.py`)."""

    def apply_steps(self, tx: Tx, deployment: Deployment, names: Sequence[str]) -> None:
        """Give the first of these held services their specs. After a ShoalError, none has it."""

    def finish(
        self,
        tx: Tx,
        deployment: Deployment,
        state: str,
        failure: RolloutFailure,
        found: ProgressByService | None = None,
    ) -> None:
        """Store the outcome. `found` has the progress of the steps in `tx`, if that is known."""


@dataclasses.dataclass(slots=True)
class _TrackedDeployment:
    id: str
    judge: RolloutEvaluator | None = None
    is_stirred: bool = True
    checked_at: dt.datetime | None = None
    pause: dt.timedelta = dt.timedelta()
    ready_looks: int = 0  # in a row, at which only the answers of routes and ports were awaited

    @property
    def due_at(self) -> dt.datetime | None:
        tick = min(QUICK_TICK * self.ready_looks, TICK) or TICK
        wait = self.pause if self.is_stirred else max(self.pause, tick)
        return self.checked_at and self.checked_at + wait


class Deployer:
    """Loop of the leader that gives held services their specs, and decides the outcome."""

    kinds: Kinds = frozenset({Deployment, Service, Task})

    def __init__(self, writes: DeploymentWriter, routes: RouteChecker) -> None:
        self._writes = writes
        self._routes = routes
        # By stack; each has one running deployment
        self._followed: dict[str, _TrackedDeployment] = {}

    def load_state(self, view: View) -> Iterable[None]:
        for stack in list(self._followed):
            self._drop(stack)
        for deployment in view.all(Deployment):
            if deployment.state == RUNNING:
                self._followed[deployment.stack] = _TrackedDeployment(deployment.id)
        return ()

    def on_event(self, event: Event) -> None:
        match event.object:
            case Deployment() as deployment:
                stack, known = deployment.stack, self._followed.get(deployment.stack)
                is_new = known is None or known.id != deployment.id
                if is_new and deployment.state == RUNNING and event.action != "remove":
                    self._drop(stack)
                    self._followed[stack] = _TrackedDeployment(deployment.id)
            case Service() as service:
                stack = service.spec.labels.get(extension_labels.STACK, "")
            case Task() as task:
                stack = task.service_annotations.labels.get(extension_labels.STACK, "")
            case _:
                return
        if (followed := self._followed.get(stack)) is not None:
            followed.is_stirred = True

    @property
    def is_dirty(self) -> bool:
        return any(one.checked_at is None for one in self._followed.values())

    @property
    def wake_at(self) -> dt.datetime | None:
        return min(filter(None, (one.due_at for one in self._followed.values())), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        # A new deployment comes first: on a busy leader, some other one is always overdue.
        due = [(one.due_at or _LONG_AGO, stack) for stack, one in self._followed.items()]
        at, stack = min(due, default=(None, ""))
        if at is None or at > now:
            return
        followed = self._followed[stack]
        deployment = tx.get(Deployment, followed.id)
        if deployment is None or deployment.state != RUNNING:
            self._drop(stack)
            return
        found = {
            step.name: progress.evaluate_deploy_step(tx, step, now) for step in deployment.steps
        }
        followed.is_stirred, followed.checked_at = False, now
        followed.pause = poll_interval(found)
        for service in found.values():
            if service.state is ProgressState.OVERTAKEN:
                self._writes.finish(tx, deployment, OVERTAKEN, RolloutFailure(service.reason))
                return
        if followed.judge is None:
            followed.judge = RolloutEvaluator(self._routes, FailureTracker(now), followed.id)
        state, reason, task = followed.judge.evaluate(found, now)
        if state is not VerdictState.WAITING:
            outcome = FAILED if state is VerdictState.FAILED else SUCCEEDED
            self._writes.finish(tx, deployment, outcome, RolloutFailure(reason, task), found)
            return
        are_ready = all(service.is_ready for service in found.values())
        followed.ready_looks = followed.ready_looks + 1 if are_ready else 0
        _resume_updates(tx, found.values(), now)
        if names := _due(tx, deployment, found):
            try:
                self._writes.apply_steps(tx, deployment, names)
            except ShoalError as error:
                self._writes.finish(tx, deployment, FAILED, RolloutFailure(str(error)))

    def _drop(self, stack: str) -> None:
        if (followed := self._followed.pop(stack, None)) is not None:
            self._routes.forget(followed.id)


def _resume_updates(tx: Tx, services: Iterable[ServiceProgress], now: dt.datetime) -> None:
    status = UpdateStatus(state="updating", started_at=now, message="update in progress")
    for paused in services:
        if paused.state is ProgressState.RECOVERED and paused.service is not None:
            tx.put(replace(paused.service, update_status=status))


def _due(view: View, deployment: Deployment, found: dict[str, ServiceProgress]) -> list[str]:
    """Return the held services that can get their specs now."""
    # A front does not wait for a trial that waits for it; see `verdicts/front_changes.py`.
    passed = {
        (follower.spec.name, name)
        for name, one in found.items()
        if one.service is not None and not one.is_ready
        if front_trials.is_held_back(view, one.service)
        for follower in fronts.followers(view, one.service)
    }
    names = [
        step.name
        for step in deployment.steps
        if step.is_pending
        if all(found[name].is_ready or (step.name, name) in passed for name in step.awaits)
    ]
    return names[:STEPS_PER_PASS]
