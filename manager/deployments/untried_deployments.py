"""Settles the outcome of a deployment that has changed only stopped services.

It ends as succeeded, because its changes are stored. But nothing has tried them, so it must not
become the target of a rollback before it has run.
"""

from collections.abc import Collection

from msgspec.structs import replace

from common.model.deployment import OVERTAKEN, RUNNING, SUCCEEDED, Deployment, DeploymentStep
from common.model.service import Service
from manager.deployments import history
from manager.store.view import Tx, View
from manager.verdicts import progress


def is_untried(view: View, deployment: Deployment) -> bool:
    return bool(_untried_steps(view, deployment))


def resume(tx: Tx, stack: str, starting: Collection[str]) -> int:
    """Let the deployer judge the last deployment, if the services with these ids will try it.

    Call this while they are still stopped. Return the deployment's number, or 0.
    """
    for latest in history.list_deployments(tx, stack)[:1]:
        is_tried = any(step.service_id in starting for step in _untried_steps(tx, latest))
        states = (progress.evaluate_deploy_step(tx, step, tx.now).state for step in latest.steps)
        if is_tried and progress.ProgressState.OVERTAKEN not in states:
            return tx.put(replace(latest, state=RUNNING, finished_at=None, error="")).number
    return 0


def overtake(tx: Tx, latest: Deployment) -> Deployment:
    """Return `latest` as it stays in the history, now that another deployment follows it."""
    untried = _untried_steps(tx, latest)
    if not untried:
        return latest
    steps = (replace(step, is_ready=False) if step in untried else step for step in latest.steps)
    error = f"its services were stopped until deployment {latest.number + 1}"
    return tx.put(replace(latest, state=OVERTAKEN, steps=tuple(steps), error=error))


def _untried_steps(view: View, deployment: Deployment) -> list[DeploymentStep]:
    """Return the steps with a change, if none of their services has run since."""
    if deployment.state != SUCCEEDED or deployment.rollback_to:  # a rollback's specs have run
        return []
    steps = [step for step in deployment.steps if step.is_changed or step.is_one_time]
    return steps if all(_has_stayed_stopped(view, step) for step in steps) else []


def _has_stayed_stopped(view: View, step: DeploymentStep) -> bool:
    service = view.get(Service, step.service_id)
    if service is None or service.stopped_at is None or step.applied_at is None:
        return False
    return service.stopped_at <= step.applied_at
