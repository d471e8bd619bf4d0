"""Keeps a rollback from shipping a failed release that its target has left out. Does no I/O.

A deployment stores all services, but its success says something only about its own. It does judge
all pages of the stack, so a release that runs and answers with errors is in no verified deployment.
"""

from msgspec.structs import replace

from common.model.deployment import Deployment
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import contents, pinned_versions
from manager.deployments.history import list_deployments
from manager.deployments.partial_rollbacks import files_of
from manager.orchestrator.dependencies import dependency_names
from manager.queries.stacks import stack_objects
from manager.specs import revisions
from manager.store.view import View


def with_proven_specs(view: View, target: Deployment, stack: StackSpec) -> StackSpec:
    """Return the `stack` of `target`, with specs that have worked for those it has left out."""
    judged = {step.name for step in target.steps}
    services = {each.spec.name: each for each in stack_objects(view, target.stack, Service)}

    def proven(spec: ServiceSpec) -> ServiceSpec:
        if spec.name in judged or spec.name not in services:
            return spec
        other = _replacement(view, services[spec.name], target)
        if other is None:
            return spec
        copy = pinned_versions.pin_service(view, contents.by_name(view, other), other)
        return replace(copy, mode=spec.mode) if copy.mode.name == spec.mode.name else copy

    return replace(stack, services=tuple(map(proven, stack.services)))


def _replacement(view: View, service: Service, target: Deployment) -> ServiceSpec | None:
    """Return the nearest spec that has worked, unless `service` had it when `target` began."""
    known = revisions.history(service)
    until_then = [pair for pair in known if pair[0].at <= target.created_at]
    for index, (revision, spec) in enumerate(until_then):
        if revision.proven_at:
            return spec if index else None
    # Revisions of release 0.8.0 have no marks, so a missing one alone shows no failure.
    if not until_then or not _was_left_unready(view, service, target):
        return None
    later = next((spec for revision, spec in reversed(known) if revision.proven_at), None)
    return later if later is not None and not _loses_a_part(view, later, target) else None


def _loses_a_part(view: View, spec: ServiceSpec, target: Deployment) -> bool:
    """Whether a rollback to `target` removes a service, network or file that `spec` uses."""
    copy = contents.by_name(view, spec)
    used = files_of([copy])
    used |= {("network", each.target) for each in copy.task_template.networks}
    used |= {("service", name) for name in dependency_names(copy)}
    present = _parts(contents.snapshot_stack(view, target.stack))
    return bool((used & present) - _parts(contents.unpack(target).stack))


def _parts(stack: StackSpec) -> set[tuple[str, str]]:
    return {
        *(("service", each.name.lower()) for each in stack.services),
        *(("network", each.name) for each in stack.networks),
        *(("secret", each.name) for each in stack.secrets),
        *(("config", each.name) for each in stack.configs),
    }


def _was_left_unready(view: View, service: Service, target: Deployment) -> bool:
    """Whether the last deployment of `service` before `target` has ended without it working."""
    earlier = (one for one in list_deployments(view, target.stack) if one.number < target.number)
    steps = (step for one in earlier for step in one.steps if step.service_id == service.id)
    last = next(steps, None)
    return last is not None and not last.is_ready
