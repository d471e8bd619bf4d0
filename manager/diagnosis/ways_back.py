"""Chooses the rollback to advise: that of the stack, or that of one service."""

from collections.abc import Sequence

from common.model.deployment import FAILED, RUNNING, Deployment
from common.model.extension_labels import STACK
from common.model.remedy import Remedy, command
from common.model.service import Service
from manager.deployments import history
from manager.specs.revisions import current_revision
from manager.store.view import View


def of_stack(deployments: Sequence[Deployment]) -> list[Remedy]:
    """Return the rollback, if there is one. It names its target if it skips a suspected release."""
    target = history.last_successful(deployments)
    good = history.last_unsuspected(deployments)
    if target is None or good is None:
        return []
    way = f"go back to deployment {good.number}"
    if good is target:
        return [f"{way}: " + command("stack", "rollback", good.stack)]
    rollback = command("stack", "rollback", "--to", good.number, good.stack)
    return [f"{way}, because {target.number} has failed after its release, too: " + rollback]


def of_update(view: View, service: Service) -> list[Remedy]:
    """Return the way back from an unfinished update. A rollback's would lead to the failed spec."""
    status = service.update_status
    if service.previous_spec is None or status is None or status.rebalancing:
        return []
    if status.state not in ("updating", "paused"):
        return []
    stack = service.spec.labels.get(STACK)
    deployments = history.list_deployments(view, stack) if stack else []
    # One service alone would leave the others on the new release, and keep a bad variable stored.
    is_deployed = bool(deployments) and _has_made_update(deployments[0], service)
    if is_deployed and (ways := of_stack(deployments)):
        return ways
    return ["go back: " + command("service", "rollback", service.spec.name)]


def _has_made_update(release: Deployment, service: Service) -> bool:
    revision = current_revision(service).number
    return release.state in (RUNNING, FAILED) and any(
        step.service_id == service.id and step.revision == revision and not step.is_pending
        for step in release.steps
    )
