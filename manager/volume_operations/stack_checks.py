"""Checks the other services of a stack after a restore or move. Does no I/O."""

import datetime as dt
from collections.abc import Iterator, Sequence

from common.model.deployment import FAILED, Deployment
from common.model.extension_labels import ROUTE, STACK
from common.model.service import Service
from common.model.task import Task
from manager.deployments import history
from manager.orchestrator.reconcile_state import has_exited, should_run
from manager.specs.revisions import current_revision
from manager.store.view import View
from manager.verdicts import progress


def working_sites(view: View, names: Sequence[str]) -> list[str]:
    """Return the ids of the other services of these stacks that take visitors, and are ready.

    In a stack with a route, a published port usually belongs to a tool, such as an exporter.
    """
    sites: list[Service] = []
    for stack in _stacks(view, names):
        services = [one for one in view.find(Service, stack=stack) if not one.spec.mode.is_job]
        routed = [service for service in services if ROUTE in service.spec.labels]
        sites += routed or [service for service in services if service.endpoint.ports]
    others = (site for site in sites if site.spec.name not in names)
    return [site.id for site in others if progress.evaluate_service(view, site, None).is_ready]


def is_down_by_crashes(view: View, site: Service, since: dt.datetime) -> bool:
    """Whether a task of `site` has crashed after `since`, and none runs."""
    if site.pending_delete or site.stopped_at or progress.is_scaled_to_zero(site):
        return False
    tasks = view.find(Task, service_id=site.id)
    has_crashed = any(has_exited(task) and task.updated_at >= since for task in tasks)
    return has_crashed and not any(task.status.is_up and should_run(task) for task in tasks)


def rollback_advice(view: View, names: Sequence[str]) -> Iterator[str]:
    """Yield a line for each stack of these services that still has a failed release."""
    for stack in _stacks(view, names):
        deployments = history.list_deployments(view, stack)
        good = history.last_unsuspected(deployments)
        if good is not None and deployments[0].state == FAILED and _is_kept(view, deployments[0]):
            way = history.way_back(good, is_named=good is not history.last_successful(deployments))
            yield f"if {stack} has not worked since its deployment {deployments[0].number}: {way}"


def _is_kept(view: View, release: Deployment) -> bool:
    """Whether the failed deployment's specs are still current.

    A later change may be the user's fix, and a rollback would undo it.
    """
    steps = [step for step in release.steps if step.is_changed and not step.is_pending]
    services = (view.get(Service, step.service_id) for step in steps)
    return bool(steps) and all(
        service is not None and current_revision(service).number == step.revision
        for step, service in zip(steps, services, strict=True)
    )


def _stacks(view: View, names: Sequence[str]) -> list[str]:
    services = (service for name in names for service in view.find(Service, name=name))
    return sorted({service.spec.labels.get(STACK, "") for service in services} - {""})
