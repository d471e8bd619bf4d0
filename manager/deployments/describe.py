"""Describes deployments for clients. Does no I/O."""

import datetime as dt

from msgspec.structs import replace

from common.model.base import Model
from common.model.deployment import RUNNING, Deployment, DeploymentStep
from common.model.extension_labels import SOURCES
from common.model.service import Service
from common.model.stack import StackObjectChange
from common.model.task import Task
from common.readiness_verdict import VerdictState
from common.reason_codes import NODE_WAITS
from manager.deployments import contents, untried_deployments
from manager.queries.stacks import stack_objects
from manager.specs import revisions
from manager.store.view import View
from manager.verdicts import progress
from manager.verdicts.progress import ProgressState, ServiceProgress
from manager.verdicts.task_waits import with_wait

# These classes have no defaults, because the API leaves out fields that equal their default.


class DeployedServiceInfo(Model, frozen=True, kw_only=True):
    name: str
    status: str
    is_ready: bool
    is_live: bool
    has_cause: bool  # `status` says what the service waits for, or what has gone wrong
    # The service's update is waiting for a node that is silent or down.
    waits_for_node: bool
    is_rolled_back: bool  # by itself, because its update has failed
    is_held: bool
    is_changed: bool
    is_one_time: bool
    starts: bool  # it was stopped before
    before: int


class DeploymentInfo(Model, frozen=True, kw_only=True):
    number: int
    state: str
    verdict: VerdictState
    is_untried: bool  # it has changed only stopped services, which have not run since
    began_at: dt.datetime  # when its command began; `created_at` if that has not said it
    created_at: dt.datetime
    finished_at: dt.datetime | None
    by: str
    author: str
    message: str
    error: str
    failed_task: str
    rollback_to: int
    rolled_back_by: int
    notes: tuple[str, ...]
    parts: tuple[StackObjectChange, ...]
    services: tuple[DeployedServiceInfo, ...]
    # These two name services of the stack as it is now, also those that the deployment left out.
    stopped: tuple[str, ...]
    scaled_to_zero: tuple[str, ...]


def describe_deployment(view: View, deployment: Deployment, now: dt.datetime) -> DeploymentInfo:
    """Return `deployment`. While it runs, its services have their progress in `view`."""
    failed_task = view.get(Task, deployment.failed_task)
    failed_service_id = failed_task.service_id if failed_task else None

    def service(step: DeploymentStep) -> DeployedServiceInfo:
        found = ServiceProgress(step.status)
        if step.is_ready:
            found = found.with_state(ProgressState.READY)
        if deployment.state == RUNNING:
            found = with_wait(view, progress.evaluate_deploy_step(view, step, now), now)
        update = found.service.update_status if found.service and not found.is_ready else None
        return DeployedServiceInfo(
            name=step.name,
            status=found.text,
            is_ready=found.is_ready,
            is_live=found.is_ready or found.state is ProgressState.LIVE,
            has_cause=bool(found.reason) or step.service_id == failed_service_id,
            waits_for_node=update is not None and update.reason in NODE_WAITS,
            is_rolled_back=_is_rolled_back(view, step),
            is_held=step.is_pending,
            is_changed=step.is_changed,
            is_one_time=step.is_one_time,
            starts=step.starts,
            before=step.before,
        )

    current = stack_objects(view, deployment.stack, Service)
    return DeploymentInfo(
        number=deployment.number,
        state=deployment.state,
        verdict=deployment.verdict,
        is_untried=untried_deployments.is_untried(view, deployment),
        began_at=contents.unpack(deployment).began_at or deployment.created_at,
        created_at=deployment.created_at,
        finished_at=deployment.finished_at,
        by=deployment.by,
        author=contents.unpack(deployment).author,
        message=deployment.message,
        error=deployment.error,
        failed_task=deployment.failed_task,
        rollback_to=deployment.rollback_to,
        rolled_back_by=deployment.rolled_back_by,
        notes=deployment.notes,
        parts=tuple(map(_without_digests, contents.unpack(deployment).parts)),
        services=tuple(map(service, deployment.steps)),
        stopped=tuple(each.spec.name for each in current if each.stopped_at),
        scaled_to_zero=tuple(
            each.spec.name for each in filter(progress.is_scaled_to_zero, current)
        ),
    )


def _is_rolled_back(view: View, step: DeploymentStep) -> bool:
    service = view.get(Service, step.service_id)
    if service is None or step.is_pending or not step.is_changed:
        return False
    return any(
        revision.number == step.revision + 1 and revision.cause == revisions.FAILED_UPDATE
        for revision in (*service.revisions, revisions.current_revision(service))
    )


def _without_digests(part: StackObjectChange) -> StackObjectChange:
    """Releases up to 0.6.0 have stored the values of this label, which `view` must not see."""
    texts = (SOURCES if text.startswith(f"{SOURCES}:") else text for text in part.changed)
    return replace(part, changed=tuple(texts))
