"""Takes each running deployment to its end, and stores its outcome.

All that it needs is in the store, so a new leader goes on where the last one stopped.
"""

import dataclasses
import datetime as dt
from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from common.errors import ShoalError
from common.model import extension_labels
from common.model.deployment import FAILED, OVERTAKEN, RUNNING, SUCCEEDED, Deployment
from common.model.service import Service
from common.model.task import Task
from common.verdict import State, Verdict
from manager.deployments import progress
from manager.deployments.progress import Progress
from manager.deployments.setbacks import Failure, Setbacks
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

TICK = dt.timedelta(seconds=0.25)  # tasks become stable, and routes answer, without an event
# The pause after a pass, for each task that it has read. So large stacks are checked less often.
PAUSE_PER_TASK = dt.timedelta(microseconds=300)
STEPS_PER_PASS = 50


class Writes(Protocol):
    """The changes of stacks that the deployer needs (`manager/api/deployments.py`)."""

    def go_on(self, tx: Tx, deployment: Deployment, names: Sequence[str]) -> None:
        """Give these held services their specs. After a ShoalError, nothing has changed."""

    def finish(self, tx: Tx, deployment: Deployment, state: str, failure: Failure) -> None: ...


class Routes(Protocol):
    """See `route_checks.py`."""

    def verdict(self, key: str, service_ids: Collection[str]) -> Verdict: ...
    def forget(self, key: str) -> None: ...


@dataclasses.dataclass(slots=True)
class _Followed:
    id: str
    setbacks: Setbacks | None = None
    is_stirred: bool = True
    checked_at: dt.datetime | None = None
    pause: dt.timedelta = dt.timedelta()

    @property
    def due_at(self) -> dt.datetime | None:
        wait = self.pause if self.is_stirred else max(self.pause, TICK)
        return self.checked_at and self.checked_at + wait


class Deployer:
    """Loop of the leader that gives held services their specs, and decides the outcome."""

    kinds: Kinds = frozenset({Deployment, Service, Task})

    def __init__(self, writes: Writes, routes: Routes) -> None:
        self._writes = writes
        self._routes = routes
        self._followed: dict[str, _Followed] = {}  # by stack; each has one running deployment

    def restore(self, view: View) -> Iterable[None]:
        for stack in list(self._followed):
            self._drop(stack)
        for deployment in view.all(Deployment):
            if deployment.state == RUNNING:
                self._followed[deployment.stack] = _Followed(deployment.id)
        return ()

    def observe(self, event: Event) -> None:
        match event.object:
            case Deployment() as deployment:
                stack, known = deployment.stack, self._followed.get(deployment.stack)
                is_new = known is None or known.id != deployment.id
                if is_new and deployment.state == RUNNING and event.action != "remove":
                    self._drop(stack)
                    self._followed[stack] = _Followed(deployment.id)
            case Service() as service:
                stack = service.spec.labels.get(extension_labels.STACK, "")
            case Task() as task:
                stack = task.service_annotations.labels.get(extension_labels.STACK, "")
            case _:
                return
        if (followed := self._followed.get(stack)) is not None:
            followed.is_stirred = True

    @property
    def dirty(self) -> bool:
        return any(one.checked_at is None for one in self._followed.values())

    @property
    def wake_at(self) -> dt.datetime | None:
        return min(filter(None, (one.due_at for one in self._followed.values())), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        due = [(one.due_at or now, stack) for stack, one in self._followed.items()]
        at, stack = min(due, default=(None, ""))
        if at is None or at > now:
            return
        followed = self._followed[stack]
        deployment = tx.get(Deployment, followed.id)
        if deployment is None or deployment.state != RUNNING:
            self._drop(stack)
            return
        found = {step.name: progress.of_step(tx, step, now) for step in deployment.steps}
        followed.is_stirred, followed.checked_at = False, now
        followed.pause = PAUSE_PER_TASK * sum(len(one.tasks) + 1 for one in found.values())
        followed.setbacks = followed.setbacks or Setbacks(now)
        if outcome := _ended(deployment, found, followed.setbacks, now):
            self._writes.finish(tx, deployment, *outcome)
        elif names := _due(deployment, found):
            try:
                self._writes.go_on(tx, deployment, names)
            except ShoalError as error:
                self._writes.finish(tx, deployment, FAILED, Failure(str(error)))
        elif all(one.is_ready for one in found.values()):
            ids = {one.service.id for one in found.values() if one.service is not None}
            state, reason = self._routes.verdict(deployment.id, ids)
            if state is not State.WAITING:
                why = reason if state is State.FAILED else ""
                self._writes.finish(tx, deployment, FAILED if why else SUCCEEDED, Failure(why))

    def _drop(self, stack: str) -> None:
        if (followed := self._followed.pop(stack, None)) is not None:
            self._routes.forget(followed.id)


def _ended(
    deployment: Deployment, found: dict[str, Progress], setbacks: Setbacks, now: dt.datetime
) -> tuple[str, Failure] | None:
    """Return the state and its cause, if the deployment cannot succeed any more."""
    for one in found.values():
        if one.overtaken:
            return OVERTAKEN, Failure(one.overtaken)
    for name, one in found.items():
        if one.failure:
            return FAILED, Failure(f"{name}: {one.failure}", one.task)
    failure = setbacks.look([(step, found[step.name]) for step in deployment.steps], now)
    return failure and (FAILED, failure)


def _due(deployment: Deployment, found: dict[str, Progress]) -> list[str]:
    """Return the held services that can get their specs now."""
    held = (step for step in deployment.steps if step.is_held)
    names = [step.name for step in held if all(found[name].is_ready for name in step.awaits)]
    return names[:STEPS_PER_PASS]
