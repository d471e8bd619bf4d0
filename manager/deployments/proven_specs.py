"""Keeps a rollback from shipping a release of its target that has never worked. Does no I/O.

A deployment stores all services, but its success says nothing about those that it has left out, or
that were stopped, had no replicas or were crashing before. It does judge all pages of the stack, so
a release that runs and answers with errors is in no verified deployment.
"""

import datetime as dt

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
    """Return the `stack` of `target`, in which specs that have never worked are replaced."""
    applied = {step.name: step.applied_at for step in target.steps}
    services = {each.spec.name: each for each in stack_objects(view, target.stack, Service)}

    def proven(spec: ServiceSpec) -> ServiceSpec:
        if spec.name not in services:
            return spec
        then = applied.get(spec.name) or target.created_at
        other = _replacement(view, services[spec.name], target, then)
        if other is None:
            return spec
        copy = pinned_versions.pin_service(view, contents.by_name(view, other), other)
        return replace(copy, mode=spec.mode) if copy.mode.name == spec.mode.name else copy

    return replace(stack, services=tuple(map(proven, stack.services)))


def _replacement(
    view: View, service: Service, target: Deployment, then: dt.datetime
) -> ServiceSpec | None:
    """Return the nearest spec that has worked, unless the one that `service` had `then` has."""
    listed = (revisions.current_revision(service), *reversed(service.revisions))
    had = next((revision for revision in listed if revision.at <= then), None)
    if had is None or had.proven_at:
        return None
    known = revisions.history(service)
    [spec] = (spec for revision, spec in known if revision.number == had.number)
    proven = [pair for pair in known if pair[0].proven_at]
    if not proven or any(revisions.has_same_tasks(spec, other) for _, other in proven):
        return None  # it may have run only with other labels or update settings
    if earlier := [other for revision, other in proven if revision.number < had.number]:
        return earlier[0]
    _, later = proven[-1]
    # Revisions of release 0.8.0 have no marks, so a missing one alone shows no failure.
    if not _was_left_unready(view, service, target) or _loses_a_part(view, later, target):
        return None
    return later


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
    """Whether the last deployment of `service` up to `target` has ended without it working."""
    earlier = (one for one in list_deployments(view, target.stack) if one.number <= target.number)
    steps = (step for one in earlier for step in one.steps if step.service_id == service.id)
    last = next(steps, None)
    return last is not None and (last.was_crashing or not last.is_ready)
